// Loads batches of real samples from the workers' shards, reshuffled every epoch.
#include <algorithm>

#include "kernels/common/shuffle.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

constexpr int64_t kBlockValues = 8 * kThreads;  // values of one sample that a block loads

/// Returns the dataset index of sample i of replica r's batch. Reports a DeviceError and returns -1 for an empty shard.
__device__ int64_t chosen(const ops::LoadBatch& op, int64_t r, int64_t i, DeviceError* device_error) {
  const uint32_t worker = op.key.workers ? op.key.workers[r] : static_cast<uint32_t>(r);
  const uint64_t iteration = op.key.iteration ? *op.key.iteration : 0;
  const int64_t samples = op.begin[worker + 1] - op.begin[worker];
  if (samples <= 0) {
    report_error(device_error, DeviceError::kEmptyShard, static_cast<int32_t>(worker), 0);
    return -1;
  }
  const auto count = static_cast<uint64_t>(samples);
  // The position counts all samples that the worker has drawn so far. It gives the epoch, and the place in its shuffle.
  const uint64_t position =
      (iteration * op.draws + op.key.draw) * static_cast<uint64_t>(op.batch) + static_cast<uint64_t>(i);
  const Shuffle order =
      epoch_order(op.key.seed, op.key.stream, worker, position / count, static_cast<uint32_t>(samples));
  return op.indices[op.begin[worker] + order(static_cast<uint32_t>(position % count))];
}

/// Converts samples from the dataset's layout [C, H, W] to channels-last floats. A sample is split into `parts`,
/// and blockIdx.x is a flat index in [B, parts]. If op.begin is null, the samples are read in order instead of
/// being drawn from the shards.
__global__ void __launch_bounds__(kThreads)
    load_batch(ops::LoadBatch op, Divisor channels, Divisor parts, DeviceError* device_error) {
  __shared__ int64_t sample;
  const int64_t i = parts.quotient(blockIdx.x), pixels = op.height * op.width, size = op.channels * pixels;
  const int64_t begin = parts.remainder(blockIdx.x) * kBlockValues,
                end = begin + kBlockValues < size ? begin + kBlockValues : size;
  for (int64_t r = blockIdx.y; r < op.replicas; r += gridDim.y) {
    __syncthreads();  // the previous replica's sample has been read
    // One thread chooses the sample for the whole block. The block of the first part also writes the label.
    if (threadIdx.x == 0) {
      sample = op.begin ? chosen(op, r, i, device_error) : r * op.batch + i;
      if (op.y && sample >= 0 && begin == 0) op.y.at(r)[i] = op.labels ? op.labels[sample] : 0;
    }
    __syncthreads();
    if (sample < 0) continue;
    float* to = op.x.at(r) + i * size;
    for (int64_t e = begin + threadIdx.x; e < end; e += blockDim.x) {  // [C, pixels] -> [pixels, C]
      const auto [pixel, channel] = channels.divmod(static_cast<uint32_t>(e));
      const int64_t from = sample * size + channel * pixels + pixel;
      to[e] = op.points ? op.points[from] : std::fma(static_cast<float>(op.images[from]), op.scale, op.shift);
    }
  }
}

void load(Context& context, const ops::LoadBatch& op) {
  const int64_t size = op.channels * op.height * op.width, parts = ceil_div(size, kBlockValues);
  check_count(size);
  check_count(op.batch * parts);
  launch_kernel(context, load_batch, dim3(static_cast<unsigned>(op.batch * parts), grid_rows(op.replicas)),
                dim3(kThreads), op, Divisor(op.channels), Divisor(parts), context.device_error());
}

/// Draws the samples for a part [replicas, batch] of the batches of a streamed dataset. Writes their labels to op.y,
/// and their indices to `request` (see MappedDataset::request), from which the host learns what to copy.
struct Request {
  ops::LoadBatch op;
  int64_t first_replica, replicas, first_sample, batch;
  int32_t* request;
  DeviceError* device_error;

  __device__ void operator()(int64_t r, uint32_t i) const {
    const int64_t sample = chosen(op, first_replica + r, first_sample + i, device_error);
    if (op.y && sample >= 0) op.y.at(first_replica + r)[first_sample + i] = op.labels ? op.labels[sample] : 0;
    request[1 + r * batch + i] = static_cast<int32_t>(sample);
    if (r == 0 && i == 0) request[0] = static_cast<int32_t>(replicas * batch);
  }
};

/// Returns a copy of `op` whose dataset is at `samples`.
ops::LoadBatch reading(ops::LoadBatch op, const void* samples) {
  if (op.points)
    op.points = static_cast<const float*>(samples);
  else
    op.images = static_cast<const uint8_t*>(samples);
  return op;
}

/// Loads batches from a dataset in host memory, in parts that fit into the staging buffer. For each part, the GPU draws
/// the indices, the host copies those samples into the buffer, and the GPU converts them. All three steps are queued on
/// the stream, so that a CUDA graph can replay them.
void stream_batches(Context& context, const ops::LoadBatch& op, const MappedDataset& dataset) {
  const int64_t max_replicas = std::max<int64_t>(1, dataset.capacity / op.batch);
  ops::LoadBatch part = reading(op, dataset.staged);
  part.begin = nullptr;
  part.y = {};
  for (int64_t r = 0; r < op.replicas; r += max_replicas)
    for (int64_t i = 0; i < op.batch; i += dataset.capacity) {
      part.replicas = std::min(max_replicas, op.replicas - r);
      part.batch = std::min(dataset.capacity, op.batch - i);
      part.x.data = op.x.at(r) + i * op.channels * op.height * op.width;
      launch_each_index(context, part.replicas, part.batch,
                        Request{op, r, part.replicas, i, part.batch, dataset.request, context.device_error()});
      stage_samples(dataset, context.stream());
      load(context, part);
    }
}

}  // namespace

void launch(Context& context, const ops::LoadBatch& op) {
  if (op.replicas == 0 || op.batch == 0) return;
  const MappedDataset* dataset = context.datasets().find(op);
  if (dataset && !dataset->resident) return stream_batches(context, op, *dataset);
  load(context, dataset ? reading(op, dataset->resident) : op);
}

}  // namespace agon::cuda
