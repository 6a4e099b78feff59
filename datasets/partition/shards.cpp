#include "datasets/partition/shards.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace agon {
namespace {

/// Checks the sizes and indices that ops::Gather relies on; the kernels do not check bounds.
void check_partition(const Dataset& data, const Partition& partition,
                     const std::vector<std::vector<int64_t>>& class_counts) {
  constexpr const char* kAdvice = "compute the partition and the class counts from this dataset";
  if (partition.shards.size() != class_counts.size())
    fail(ErrorCode::kData, "expected class counts for {} workers, got {} for dataset {}; {}", partition.shards.size(),
         class_counts.size(), data.name(), kAdvice);
  const std::vector<int64_t> sizes = sizes_of(class_counts);
  for (size_t worker = 0; worker < sizes.size(); ++worker) {
    const std::vector<int32_t>& shard = partition.shards[worker];
    if (shard.empty()) continue;  // a remote worker; ops::Gather rejects an empty shard
    if (sizes[worker] != std::ssize(shard) || std::ssize(class_counts[worker]) < data.classes())
      fail(ErrorCode::kData,
           "expected {} samples in {} classes, got {} in {} in the class counts of worker {} of dataset {}; {}",
           shard.size(), data.classes(), sizes[worker], class_counts[worker].size(), worker, data.name(), kAdvice);
    for (const int32_t index : shard)
      if (index < 0 || index >= data.count())
        fail(ErrorCode::kData, "expected sample indices in [0, {}), got {} in the shard of worker {} of dataset {}; {}",
             data.count(), index, worker, data.name(), kAdvice);
  }
}

}  // namespace

std::vector<int64_t> sizes_of(const std::vector<std::vector<int64_t>>& class_counts) {
  std::vector<int64_t> sizes;
  for (const std::vector<int64_t>& counts : class_counts)
    sizes.push_back(std::accumulate(counts.begin(), counts.end(), int64_t{0}));
  return sizes;
}

Shards::Shards(std::shared_ptr<Device> device, const Dataset& data, const Partition& partition,
               std::vector<std::vector<int64_t>> class_counts)
    : device_(std::move(device)),
      data_(data),
      sample_{data.height(), data.width(), data.channels()},
      sizes_(sizes_of(class_counts)),
      class_counts_(std::move(class_counts)) {
  check_partition(data, partition, class_counts_);
  const auto upload = [&](auto& buffer, const auto* values, int64_t count) {
    buffer = std::remove_reference_t<decltype(buffer)>(device_, count);
    buffer.set(std::span(values, static_cast<size_t>(count)));
  };
  const auto resident = [&](auto& buffer, const auto* values) {
    if (!values || device_->reads_host_memory()) return values;
    upload(buffer, values, data.count() * data.values_per_item());
    return static_cast<decltype(values)>(buffer.data());
  };
  images_ = resident(image_buffer_, data.images());
  points_ = resident(point_buffer_, data.floats());
  if (!data.labels().empty()) upload(labels_, data.labels().data(), data.count());
  upload_indices(partition);
}

void Shards::upload_indices(const Partition& partition) {
  std::vector<int32_t> indices;
  std::vector<int64_t> begin{0};
  for (const std::vector<int32_t>& shard : partition.shards) {
    indices.insert(indices.end(), shard.begin(), shard.end());
    begin.push_back(static_cast<int64_t>(indices.size()));
  }
  indices_ = Buffer<int32_t>(device_, std::ssize(indices));
  indices_.set(indices);
  begin_ = Buffer<int64_t>(device_, std::ssize(begin));
  begin_.set(begin);
}

void Shards::sort_by_class(const std::vector<int64_t>& repeats) {
  check_not_sealed();
  const std::vector<int32_t>& labels = data_.labels();
  if (labels.empty()) return;  // a dry run, or a server without data
  const std::vector<int32_t> indices = indices_.host();
  const std::vector<int64_t> begin = begin_.host();
  Partition sorted;
  for (size_t worker = 0; worker + 1 < begin.size(); ++worker) {
    std::vector<int32_t>& shard = sorted.shards.emplace_back();
    for (int64_t i = begin[worker]; i < begin[worker + 1]; ++i)
      shard.insert(shard.end(), repeats.at(labels[indices[i]]), indices[i]);
    std::ranges::stable_sort(shard, {}, [&](int32_t index) { return labels[index]; });
  }
  upload_indices(sorted);
}

void Shards::check_not_sealed() const {
  if (sealed_)
    fail(ErrorCode::kUsage,
         "the algorithm reads the workers' data outside of the discriminators' steps, where DP-SGD does not protect "
         "them; use another algorithm, or train without differential privacy");
}

void Shards::sample(const RandomKey& key, uint32_t draws, const Batch& to) const {
  check_not_sealed();
  read({}, key, draws, to);
}

void Shards::read(const StridedPtr<const int32_t>& positions, const RandomKey& key, uint32_t draws,
                  const Batch& to) const {
  if (to.x.replicas == 0) return;
  if (to.x.shape.size() != sample_.size())
    fail(ErrorCode::kData,
         "expected a batch buffer for samples of {}, got one for {} when reading dataset {}; allocate it "
         "with the dataset's sample shape",
         sample_.text(), to.x.shape.text(), data_.name());
  // Scale pixels from [0, 255] to [-1, 1], the range of the generators' tanh.
  device_->run(ops::Gather{.replicas = to.x.replicas,
                           .batch = to.x.batch,
                           .channels = sample_.channels,
                           .height = sample_.height,
                           .width = sample_.width,
                           .images = images_,
                           .points = points_,
                           .labels = labels_.data(),
                           .indices = indices_.data(),
                           .begin = begin_.data(),
                           .scale = 1.f / 127.5f,
                           .shift = -1.f,
                           .draws = draws,
                           .key = key,
                           .x = to.x.block(),
                           .y = to.y.block(),
                           .positions = positions});
}

double Shards::divergence(int64_t worker, const std::vector<int64_t>& workers) const {
  const std::vector<int64_t>& own = class_counts()[worker];
  std::vector<double> all(own.size());
  for (const int64_t other : workers)
    for (size_t y = 0; y < all.size(); ++y) all[y] += static_cast<double>(class_counts()[other][y]);
  const double m = std::accumulate(own.begin(), own.end(), 0.0), total = std::accumulate(all.begin(), all.end(), 0.0);
  double sum = 0;
  for (size_t y = 0; y < all.size(); ++y)
    if (const auto count = static_cast<double>(own[y]); count > 0)
      sum += count / total * std::log(count / m * total / all[y]);
  return sum;
}

}  // namespace agon
