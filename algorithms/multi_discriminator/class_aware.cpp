#include "algorithms/multi_discriminator/class_aware.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "algorithms/gan/aggregation.h"
#include "engine/distributed/local_replicas.h"

namespace agon {
namespace {

using ClassCounts = std::vector<std::vector<int64_t>>;  // [workers][classes]

/// Returns shards without images that have the same labels at the same positions as the workers' shards, once those
/// are sorted by class. Sampling from them tells the server which labels a worker will draw.
Shards shards_of_labels(std::shared_ptr<Device> device, const ClassCounts& counts) {
  // These shards take memory for every image, and the counts come from untrusted sites.
  constexpr int64_t kMaxImages = 200'000'000;
  const std::vector<int64_t> sizes = sizes_of(counts);
  if (const int64_t images = std::reduce(sizes.begin(), sizes.end()); images > kMaxImages)
    fail(ErrorCode::kUsage,
         "class-aware scatter supports {} images including oversampling, got {}; set algorithm.scatter to "
         "\"round-robin\"",
         kMaxImages, images);
  if (!device->holds_data()) return {std::move(device), Shape{1, 1, 1}, counts};
  const int64_t classes = std::ssize(counts.front());
  const auto zeros = std::make_shared<std::vector<float>>(classes);
  std::vector<int32_t> labels(classes);
  std::iota(labels.begin(), labels.end(), 0);
  const Dataset one_per_class({.name = "class labels",
                               .count = classes,
                               .channels = 1,
                               .height = 1,
                               .width = 1,
                               .floats = zeros->data(),
                               .labels = labels,
                               .storage = zeros});
  Partition partition;
  for (const std::vector<int64_t>& worker : counts) {
    std::vector<int32_t>& shard = partition.shards.emplace_back();
    for (const int32_t y : labels) shard.insert(shard.end(), worker[y], y);
  }
  return {std::move(device), one_per_class, partition, counts};
}

/// Scales down the `counts` of each large site whose size is capped. Such a site may be lying, and shards_of_labels()
/// takes memory for every image that it claims.
ClassCounts bounded_class_counts(ClassCounts counts, const GanConfig& gan) {
  constexpr int64_t kMaxCappedImages = 1'000'000;
  for (size_t n = 0; n < counts.size(); ++n)
    if (const int64_t size = gan.shard_sizes[n]; gan.count_scale(n) < 1 && size > kMaxCappedImages)
      for (int64_t& count : counts[n]) count = (count * kMaxCappedImages + size - 1) / size;
  return counts;
}

/// Returns for each class the sum, over the workers, of its fraction of the worker's images.
std::vector<double> summed_class_distributions(const ClassCounts& counts) {
  const std::vector<int64_t> sizes = sizes_of(counts);
  std::vector<double> sums(counts.front().size());
  for (size_t n = 0; n < counts.size(); ++n)
    for (size_t y = 0; y < sums.size(); ++y)
      sums[y] += static_cast<double>(counts[n][y]) / static_cast<double>(sizes[n]);
  return sums;
}

}  // namespace

std::vector<int64_t> repeat_factors(const ClassCounts& counts) {
  constexpr double kExponent = 0.5;
  constexpr int64_t kMaxRepeats = 10;
  std::vector<double> pooled(counts.front().size());
  for (const std::vector<int64_t>& worker : counts)
    for (size_t y = 0; y < pooled.size(); ++y) pooled[y] += static_cast<double>(worker[y]);
  const double largest = std::ranges::max(pooled);
  std::vector<int64_t> repeats;
  for (const double count : pooled)
    repeats.push_back(std::min<int64_t>(kMaxRepeats, std::lround(std::pow(largest / std::max(count, 1.0), kExponent))));
  return repeats;
}

ClassAwareScatter::ClassAwareScatter(TrainContext& context) : context_(context) {
  const GanConfig& gan = context.gan();
  if (const auto rule = context.settings().get<AggregationOptions>().rule; rule.value != Aggregation::Rule::kMean)
    fail(ErrorCode::kUsage,
         "algorithm.aggregation \"{}\" needs several workers per batch, but algorithm.scatter \"class-aware\" gives "
         "each its own; set it to \"round-robin\"",
         rule.name);
  for (int64_t n = 0; n < gan.workers; ++n) weights_.push_back(gan.sample_counts({n}).front());
  if (!gan.conditional()) return;
  ClassCounts counts = bounded_class_counts(context.shards().class_counts(), gan);
  // Oversample rare classes, and raise each worker's weight by the factor by which its shard grows.
  const std::vector<int64_t> distinct = sizes_of(counts);
  const std::vector<int64_t> repeats = repeat_factors(counts);
  context.shards().sort_by_class(repeats);
  for (std::vector<int64_t>& worker : counts)
    std::ranges::transform(worker, repeats, worker.begin(), std::multiplies());
  const std::vector<int64_t> sizes = sizes_of(counts);
  for (size_t n = 0; n < counts.size(); ++n)
    weights_[n] = weights_[n] * static_cast<double>(sizes[n]) / static_cast<double>(distinct[n]);
  // Each worker gets one batch, so the generator's labels follow the sum of the workers' class distributions.
  context.set_label_weights(summed_class_distributions(counts));
  if (!context.world().is_server()) return;
  label_shards_.emplace(shards_of_labels(context.device(), counts));
  unused_samples_ = TensorBuffer(context.device(), gan.workers, gan.batch, {1, 1, 1});
  device_receivers_ = Buffer<uint32_t>(context.device(), gan.workers);
}

Value ClassAwareScatter::sample_labels(int64_t count) {
  const GanConfig& gan = context_.gan();
  if (!gan.conditional()) return {};
  const Value labels = context_.world().random_labels(count, gan.generator.classes);
  if (!context_.world().is_server()) return labels;
  const std::vector<int64_t>& owners = context_.membership().owners();
  std::vector<uint32_t> receivers(owners.size());
  std::ranges::rotate_copy(owners, owners.end() - 1, receivers.begin());  // worker n, from 1, gets batch n mod k
  if (receivers != receivers_) {
    receivers_ = receivers;
    device_receivers_.set(receivers_);
  }
  // Overwrite the labels by sampling with the random key of the workers' first real batch of this iteration.
  RandomKey key = context_.rng().server_key(RandomStream::kSamples);
  key.workers = device_receivers_.data();
  const Batch batches{unused_samples_.view(), {labels_of(labels).data, gan.workers, gan.batch, gan.batch}};
  label_shards_->sample(key, static_cast<uint32_t>(gan.local_steps), batches.replicas(0, std::ssize(owners)));
  return labels;
}

std::vector<double> ClassAwareScatter::feedback_weights() const {
  std::vector<double> weights;
  for (const int64_t worker : context_.membership().owners()) weights.push_back(weights_[worker]);
  return weights;
}

}  // namespace agon
