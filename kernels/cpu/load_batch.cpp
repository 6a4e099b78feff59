// Loads batches of real samples from the workers' shards, reshuffled every epoch.
#include <cmath>

#include "kernels/common/input_checks.h"
#include "kernels/common/shuffle.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

/// Converts uint8 [C, pixels] to float [pixels, C]. Common channel counts are specialized so that the loop vectorizes.
template <int64_t kChannels>
void unpack(const uint8_t* from, float* __restrict to, int64_t pixels, int64_t any_channels, float scale, float shift) {
  const int64_t channels = kChannels ? kChannels : any_channels;
  for (int64_t p = 0; p < pixels; ++p)
    for (int64_t c = 0; c < channels; ++c)
      to[p * channels + c] = std::fma(static_cast<float>(from[c * pixels + p]), scale, shift);
}

/// Converts sample number `sample` of the dataset from [C, H, W] to floats `to` [H, W, C].
void load_sample(const ops::LoadBatch& op, int64_t sample, float* to) {
  const int64_t pixels = op.height * op.width;
  const int64_t size = op.channels * pixels;
  if (op.points) {  // The dataset holds floats, such as 2D points, instead of 8-bit images. They are not scaled.
    const float* from = op.points + sample * size;
    if (op.channels == 1) {
      std::copy_n(from, size, to);
      return;
    }
    for (int64_t p = 0; p < pixels; ++p)
      for (int64_t c = 0; c < op.channels; ++c) to[p * op.channels + c] = from[c * pixels + p];
  } else {
    const uint8_t* from = op.images + sample * size;
    auto* convert = &unpack<0>;  // for any number of channels
    if (op.channels == 1) convert = &unpack<1>;
    if (op.channels == 3) convert = &unpack<3>;
    convert(from, to, pixels, op.channels, op.scale, op.shift);
  }
}

}  // namespace

void enqueue(Stream& stream, const ops::LoadBatch& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                const uint32_t worker = op.key.workers ? op.key.workers[r] : static_cast<uint32_t>(r);
                const uint64_t iteration = op.key.iteration ? *op.key.iteration : 0;
                const int32_t* shard = op.indices + op.begin[worker];
                const int64_t samples = op.begin[worker + 1] - op.begin[worker];
                if (samples <= 0) fail_empty_shard(worker);

                // A position counts all samples that the worker has drawn so far. It gives the epoch, and the place in
                // that epoch's shuffle. A batch may cross into the next epoch.
                const uint64_t first = (iteration * op.draws + op.key.draw) * static_cast<uint64_t>(op.batch);
                const auto order_of = [&](uint64_t epoch) {
                  return epoch_order(op.key.seed, op.key.stream, worker, epoch, static_cast<uint32_t>(samples));
                };
                uint64_t epoch = first / static_cast<uint64_t>(samples);
                Shuffle order = order_of(epoch);
                for (int64_t i = 0; i < op.batch; ++i) {
                  const uint64_t position = first + static_cast<uint64_t>(i);
                  if (position / static_cast<uint64_t>(samples) != epoch) {
                    epoch = position / static_cast<uint64_t>(samples);
                    order = order_of(epoch);
                  }
                  const int64_t sample = shard[order(static_cast<uint32_t>(position % static_cast<uint64_t>(samples)))];
                  load_sample(op, sample, op.x.at(r) + i * op.channels * op.height * op.width);
                  if (op.y) op.y.at(r)[i] = op.labels ? op.labels[sample] : 0;
                }
              }});
}

}  // namespace agon::cpu
