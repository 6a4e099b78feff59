#include "algorithms/metrics/classifier.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "datasets/formats/reader.h"
#include "engine/random.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Holds images on the device and draws a batch for each shard, reshuffling every epoch.
class BatchLoader {
 public:
  BatchLoader(const std::shared_ptr<Device>& device, const std::vector<Dataset>& data, const Partition& shards,
              int64_t batch, uint64_t seed)
      : device_(device),
        iteration_(device, 1),
        x_(device, shards.workers(), batch, {data.front().height(), data.front().width(), data.front().channels()}),
        y_(device, shards.workers(), batch),
        seed_(seed) {
    std::vector<int32_t> labels, indices;
    for (const Dataset& part : data) labels.insert(labels.end(), part.labels().begin(), part.labels().end());
    pixels_ = Buffer<uint8_t>(device, std::ssize(labels) * x().shape.size());
    uint8_t* to = pixels_.data();
    for (const Dataset& part : data) {
      const auto bytes = static_cast<size_t>(part.count() * part.values_per_item());
      device->upload(to, part.images(), bytes);
      to += bytes;
    }
    std::vector<int64_t> begin{0};
    for (const std::vector<int32_t>& shard : shards.shards) {
      indices.insert(indices.end(), shard.begin(), shard.end());
      begin.push_back(std::ssize(indices));
    }
    labels_ = uploaded(labels);
    indices_ = uploaded(indices);
    begin_ = uploaded(begin);
  }

  /// Enqueues loading the next batch into x() and y().
  void next() {
    device_->run(ops::LoadBatch{.replicas = x().replicas,
                                .batch = x().batch,
                                .channels = x().shape.channels,
                                .height = x().shape.height,
                                .width = x().shape.width,
                                .images = pixels_.data(),
                                .labels = labels_.data(),
                                .indices = indices_.data(),
                                .begin = begin_.data(),
                                .scale = kPixelScale,
                                .shift = kPixelShift,
                                .key = key(RandomStream::kSamples),
                                .x = x().block(),
                                .y = y().block()});
  }
  void advance() { device_->run(ops::Advance{iteration_.data()}); }

  const Tensor& x() const { return x_.view(); }
  const Labels& y() const { return y_.view(); }
  RandomKey key(RandomStream stream) const {
    return {.seed = seed_, .stream = static_cast<uint32_t>(stream), .iteration = iteration_.data()};
  }

 private:
  template <class T>
  Buffer<T> uploaded(const std::vector<T>& values) const {
    Buffer<T> buffer(device_, std::ssize(values));
    buffer.set(values);
    return buffer;
  }

  std::shared_ptr<Device> device_;
  Buffer<uint8_t> pixels_;   // [N, C, H, W]
  Buffer<int32_t> labels_;   // [N]
  Buffer<int32_t> indices_;  // all shards, concatenated
  Buffer<int64_t> begin_;    // [R + 1] offsets into indices_
  Buffer<uint64_t> iteration_;
  TensorBuffer x_;  // [R, B, H, W, C]
  LabelBuffer y_;   // [R, B]
  uint64_t seed_;
};

}  // namespace

void train_classifiers(BatchedModel& model, const std::vector<Dataset>& data, const Partition& shards,
                       const ClassifierTraining& training) {
  constexpr int64_t kStepsPerReport = 50;
  const int64_t R = model.replicas();
  BatchLoader loader(model.shared_device(), data, shards, training.batch, training.seed);
  Buffer<float> losses(model.shared_device(), R);  // summed since the last report

  int64_t reported = 0;
  for (int64_t step = 0; step < training.steps; ++step) {
    model.optimizer().set_learning_rates(std::vector<float>(R, static_cast<float>(training.learning_rate(step))));
    loader.next();
    const Tensor logits = model.forward(loader.x(), {.key = loader.key(RandomStream::kDropout)});
    model.device().run(ops::SoftmaxLoss{.replicas = R,
                                        .batch = training.batch,
                                        .classes = logits.shape.size(),
                                        .logits = logits.block(),
                                        .labels = loader.y().block(),
                                        .dlogits = model.output_gradient().block(),
                                        .loss = {losses.data(), 1},
                                        .scale = 1.f / static_cast<float>(training.batch)});
    model.optimizer().backward_and_step();
    loader.advance();
    if (step + 1 - reported < kStepsPerReport && step + 1 < training.steps) continue;
    const std::vector<float> sums = losses.host();
    const double mean = std::accumulate(sums.begin(), sums.end(), 0.) / static_cast<double>(R * (step + 1 - reported));
    if (!std::isfinite(mean))
      fail(ErrorCode::kRun, "training {} diverged: the loss is {} at step {}", training.name, mean, step);
    losses.set(std::vector<float>(R));
    reported = step + 1;
    if (training.report) training.report(reported, mean);
  }
}

std::vector<std::vector<int32_t>> predict_classes(BatchedModel& model, const Dataset& data) {
  constexpr int64_t kBatch = 100;
  const int64_t pixels = data.height() * data.width(), channels = data.channels(), size = data.values_per_item();
  TensorBuffer input(model.shared_device(), 1, kBatch, {data.height(), data.width(), channels});
  std::vector<float> x(kBatch * size);  // a partial last batch is padded with stale images
  std::vector<std::vector<int32_t>> predictions(model.replicas());
  for (int64_t first = 0; first < data.count(); first += kBatch) {
    const int64_t count = std::min(kBatch, data.count() - first);
    const uint8_t* from = data.images() + first * size;
    for (int64_t i = 0; i < count; ++i)
      for (int64_t c = 0; c < channels; ++c)
        for (int64_t p = 0; p < pixels; ++p) x[i * size + p * channels + c] = *from++ * kPixelScale + kPixelShift;
    input.set(x);
    const Tensor logits = model.forward(input, {.training = false});
    const int64_t classes = logits.shape.size();
    for (int64_t r = 0; r < model.replicas(); ++r) {
      const std::vector<float> rows = to_host<float>(model.device(), logits.block().at(r), count * classes);
      for (auto row = rows.begin(); row != rows.end(); row += classes)
        predictions[r].push_back(static_cast<int32_t>(std::max_element(row, row + classes) - row));
    }
  }
  return predictions;
}

Dataset copy_images(const Dataset& data, const std::vector<int32_t>& indices, const std::vector<int32_t>& labels) {
  const int64_t size = data.values_per_item();
  RawSplit split{.name = data.name(),
                 .count = std::ssize(indices),
                 .channels = data.channels(),
                 .height = data.height(),
                 .width = data.width(),
                 .image = [&](int64_t i, uint8_t* to) { std::copy_n(data.images() + indices[i] * size, size, to); }};
  if (!labels.empty())
    for (const int32_t index : indices) split.labels.push_back(labels[index]);
  split.annotations = data.annotations().subset(indices, data.count());
  return in_memory(split);
}

std::vector<int32_t> index_range(int64_t first, int64_t count) {
  std::vector<int32_t> indices(count);
  std::iota(indices.begin(), indices.end(), static_cast<int32_t>(first));
  return indices;
}

}  // namespace agon
