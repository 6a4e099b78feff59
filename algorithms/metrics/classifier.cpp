#include "algorithms/metrics/classifier.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "datasets/raw_split.h"
#include "engine/autograd/losses.h"
#include "engine/autograd/tape.h"
#include "engine/random.h"
#include "kernels/error.h"

namespace agon {
namespace {

template <class T>
Buffer<T> uploaded_copy(const std::shared_ptr<Device>& device, std::span<const T> values) {
  Buffer<T> buffer(device, std::ssize(values));
  buffer.set(values);
  return buffer;
}

}  // namespace

void train_classifier(BatchedModel& model, const Dataset& data, const ClassifierTraining& training) {
  constexpr int64_t kStepsPerReport = 50;
  const std::shared_ptr<Device>& device = model.shared_device();
  // A device that can read host memory needs no copy of the images.
  const bool in_place = device->reads_host_memory();
  const auto pixels =
      uploaded_copy(device, std::span(data.images(), in_place ? 0 : data.count() * data.values_per_item()));
  const auto labels = uploaded_copy<int32_t>(device, data.labels());
  const auto indices = uploaded_copy<int32_t>(device, index_range(0, data.count()));
  // LoadBatch reads from a single shard, which holds all images.
  const auto shard_bounds = uploaded_copy<int64_t>(device, std::vector<int64_t>{0, data.count()});
  const TensorBuffer x(device, 1, training.batch, {data.height(), data.width(), data.channels()});
  const LabelBuffer y(device, 1, training.batch);
  Buffer<uint64_t> iteration(device, 1);
  Buffer<float> losses(device, 1);  // summed since the last report
  const auto key = [&](RandomStream stream) {
    return RandomKey{.seed = training.seed, .stream = static_cast<uint32_t>(stream), .iteration = iteration.data()};
  };

  const Model classifier(model, key(RandomStream::kDropout));
  const std::shared_ptr<Tape>& tape = classifier.impl().tape;
  int64_t reported = 0;
  for (int64_t step = 0; step < training.steps; ++step) {
    classifier.set_learning_rate(training.learning_rate(step));
    device->run(ops::LoadBatch{.replicas = 1,
                               .batch = training.batch,
                               .channels = data.channels(),
                               .height = data.height(),
                               .width = data.width(),
                               .images = in_place ? data.images() : pixels.data(),
                               .labels = labels.data(),
                               .indices = indices.data(),
                               .begin = shard_bounds.data(),
                               .scale = kPixelScale,
                               .shift = kPixelShift,
                               .key = key(RandomStream::kSamples),
                               .x = x.view().block(),
                               .y = y.view().block()});
    const Value logits = classifier(tape->borrow(x));
    const Value loss = cross_entropy(logits, tape->borrow(y.view(), training.batch, logits.shape().channels));
    classifier.step(loss);
    tape->math.add({{losses.data(), 1}, {1}}, tensor_of(loss));
    device->run(ops::Advance{iteration.data()});

    // Reading the loss waits for the device, so do it only when a report is due.
    const bool report_is_due = step + 1 - reported >= kStepsPerReport || step + 1 >= training.steps;
    if (!report_is_due) continue;
    const double mean = losses.host().front() / static_cast<double>(step + 1 - reported);
    if (!std::isfinite(mean))
      fail(ErrorCode::kRun, "training {} diverged: the loss is {} at step {}", training.name, mean, step);
    losses.set(std::vector<float>(1));
    reported = step + 1;
    if (training.report) training.report(reported, mean);
  }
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
