#include "datasets/partition/shards.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "datasets/masks.h"
#include "engine/distributed/batch.h"
#include "engine/nn/graph/batched_model.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Checks the sizes and indices that ops::LoadBatch relies on; the kernels do not check bounds.
void check_partition(const Dataset& data, const Partition& partition,
                     const std::vector<std::vector<int64_t>>& class_counts) {
  constexpr const char* kAdvice = "compute the partition and the class counts from this dataset";
  if (partition.shards.size() != class_counts.size())
    fail(ErrorCode::kData, "expected class counts for {} workers, got {} for dataset {}; {}", partition.shards.size(),
         class_counts.size(), data.name(), kAdvice);
  const std::vector<int64_t> sizes = sizes_of(class_counts);
  for (size_t worker = 0; worker < sizes.size(); ++worker) {
    const std::vector<int32_t>& shard = partition.shards[worker];
    if (shard.empty()) continue;  // a remote worker; ops::LoadBatch rejects an empty shard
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

/// Uploads the given `rows` of the matrix `values` [samples, count]. Returns an empty buffer if `values` is empty.
template <class T>
Buffer<T> upload_rows(const std::shared_ptr<Device>& device, const std::vector<T>& values, int64_t count,
                      const std::vector<int32_t>& rows) {
  if (values.empty()) return {};
  std::vector<T> selected;
  for (const int32_t row : rows) std::copy_n(values.begin() + row * count, count, std::back_inserter(selected));
  Buffer<T> buffer(device, std::ssize(selected));
  buffer.set(selected);
  return buffer;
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
    : device_(std::move(device)), data_(data), sizes_(sizes_of(class_counts)), class_counts_(std::move(class_counts)) {
  check_partition(data, partition, class_counts_);
  // A device that reads host memory uses the whole dataset in place. Any other gets only the samples of local shards.
  std::vector<bool> is_kept(data.count(), device_->reads_host_memory());
  for (const std::vector<int32_t>& shard : partition.shards)
    for (const int32_t index : shard) is_kept[index] = true;
  for (int32_t index = 0; index < data.count(); ++index)
    if (is_kept[index]) kept_.push_back(index);
  columns_[Column::kImages] = resident(data_, data_.shape());
  labels_ = upload_rows(device_, data.labels(), 1, kept_);
  Partition renumbered = partition;
  for (std::vector<int32_t>& shard : renumbered.shards)
    for (int32_t& index : shard) index = static_cast<int32_t>(std::ranges::lower_bound(kept_, index) - kept_.begin());
  upload_indices(renumbered);
}

Shards::Shards(std::shared_ptr<Device> device, Shape sample, std::vector<std::vector<int64_t>> class_counts)
    : device_(std::move(device)),
      sizes_(sizes_of(class_counts)),
      class_counts_(std::move(class_counts)),
      columns_{{Column::kImages, {sample}}} {}

void Shards::add_column(Column column, const Schema& schema) {
  const std::optional<Shape> shape = schema.shape(column);
  if (!shape) return;
  if (data_.count() == 0)  // a dry run, or a server without data
    columns_[column] = {*shape};
  else if (column == Column::kConditions)
    columns_[column] = resident(*data_.conditions(), *shape);
  else if (column == Column::kMasks)
    columns_[column] = resident(with_mask_channels(data_, schema.annotations.mask_values, /*only_masks=*/true), *shape);
  else if (column == Column::kAttributes)
    add_attributes(*shape, data_.annotations().attributes);
}

void Shards::add_normalized_attributes(const Schema& schema) {
  const std::vector<AnnotationInfo::Attribute>& attributes = schema.annotations.attributes;
  if (attributes.empty()) return;
  std::vector<float> values = data_.annotations().attributes;
  for (size_t i = 0; i < values.size(); ++i) values[i] = attributes[i % attributes.size()].normalize(values[i]);
  add_attributes(*schema.shape(Column::kAttributes), values);
}

void Shards::add_attributes(const Shape& shape, const std::vector<float>& values) {
  const auto buffer = std::make_shared<Buffer<float>>(upload_rows(device_, values, shape.channels, kept_));
  columns_[Column::kAttributes] = {.shape = shape, .points = buffer->data(), .storage = buffer};
}

void Shards::split_off_conditions(int64_t channels) {
  if (channels == 0) return;
  Shape image = shape();
  image.channels -= channels;
  columns_[Column::kImages] = {};  // frees the old copy first
  columns_[Column::kImages] = resident(data_, image);
  columns_[Column::kConditions] = resident(data_, {image.height, image.width, channels}, image.channels);
}

std::optional<Shape> Shards::shape(Column column) const {
  const auto found = columns_.find(column);
  return found == columns_.end() ? std::nullopt : std::optional(found->second.shape);
}

Shards Shards::of_class(int64_t label) const {
  std::vector<std::vector<int64_t>> counts;
  for (const std::vector<int64_t>& worker_counts : class_counts_) {
    counts.emplace_back(worker_counts.size());  // all zero
    counts.back()[label] = worker_counts[label];
  }
  Shards part(device_, shape(), std::move(counts));
  part.columns_ = columns_;
  const std::vector<int32_t> labels = labels_.host();
  if (labels.empty()) return part;  // a dry run, or a server without data
  part.labels_ = Buffer<int32_t>(device_, std::ssize(labels));
  part.labels_.set(labels);
  const std::vector<int32_t> indices = indices_.host();
  const std::vector<int64_t> begin = begin_.host();
  Partition selected;
  for (size_t worker = 0; worker + 1 < begin.size(); ++worker)
    std::copy_if(indices.begin() + begin[worker], indices.begin() + begin[worker + 1],
                 std::back_inserter(selected.shards.emplace_back()),
                 [&](int32_t index) { return labels[index] == label; });
  part.upload_indices(selected);
  return part;
}

Shards::Resident Shards::resident(const Dataset& data, const Shape& shape, int64_t first_channel) const {
  const int64_t pixels = shape.height * shape.width;
  const int64_t size = shape.size();
  Resident result{.shape = shape};
  // Hands `values` to the device, after copying out the wanted samples and channels if these are not all.
  const auto to_device = [&]<class T>(const T* values) -> const T* {
    if (!values) return nullptr;
    std::shared_ptr<const void> samples(std::make_shared<Dataset>(data), values);
    if (shape.channels != data.channels() || std::ssize(kept_) < data.count()) {
      const auto part = std::make_shared<SampleBuffer>(kept_.size() * size * sizeof(T));
      T* const to = part->as<T>();
      for (size_t i = 0; i < kept_.size(); ++i)
        std::copy_n(values + kept_[i] * data.values_per_item() + first_channel * pixels, size, to + i * size);
      samples = {part, to};
    }
    result.storage = device_->map_dataset(samples, std::ssize(kept_), size * sizeof(T));
    return static_cast<const T*>(result.storage.get());
  };
  result.images = to_device(data.images());
  result.points = to_device(data.floats());
  return result;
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
  if (!cached_.empty()) upload_feature_indices();
}

void Shards::upload_feature_indices() {
  std::vector<int32_t> indices = indices_.host();
  for (int32_t& index : indices)
    index = static_cast<int32_t>(std::ranges::lower_bound(cached_, index) - cached_.begin());
  feature_indices_ = Buffer<int32_t>(device_, std::ssize(indices));
  feature_indices_.set(indices);
}

void Shards::cache_features(const std::shared_ptr<const Network>& backbone, int64_t replicas, Precision precision) {
  for (size_t i = 0; i < backbone->outputs().size(); ++i) feature_shapes_.push_back(backbone->output(i));
  if (indices_.size() == 0 || !device_->holds_data()) return;
  cached_ = indices_.host();
  std::ranges::sort(cached_);
  cached_.erase(std::unique(cached_.begin(), cached_.end()), cached_.end());
  const int64_t count = std::ssize(cached_);
  log_info("computing the frozen features of {} samples", count);

  // To load the samples in order, treat each one as a shard of its own.
  std::vector<int64_t> offsets(count + 1);
  std::iota(offsets.begin(), offsets.end(), 0);
  Buffer<int64_t> begin(device_, count + 1);
  begin.set(offsets);
  Buffer<int32_t> indices(device_, count);
  indices.set(cached_);
  const TensorBuffer chunk(device_, replicas, 1, shape());
  BatchedModel extractor(device_, backbone, {.replicas = replicas, .precision = precision, .trains = false});
  for (int64_t first = 0; first < count; first += replicas) {
    Batch samples{chunk.view(), {}};
    samples.x.replicas = std::min(replicas, count - first);
    ops::LoadBatch op = load(columns_.at(Column::kImages), samples);
    op.indices = indices.data();
    op.begin = begin.data() + first;
    device_->run(op);
    extractor.set_replicas(samples.x.replicas);
    extractor.forward(samples.x);
    for (size_t i = 0; i < feature_shapes_.size(); ++i) {
      const int64_t size = feature_shapes_[i].size();
      if (first == 0) features_.emplace_back(device_, count * size);
      // Copy the outputs into the cache.
      device_->run(ops::Axpby{
          op.replicas, size, extractor.output(i).block(), {features_[i].data() + first * size, size}, /*a=*/0.f});
    }
    device_->synchronize();
  }
  upload_feature_indices();
}

void Shards::sample_features(const RandomKey& key, uint32_t draws, const std::vector<Tensor>& to) const {
  for (size_t i = 0; i < to.size(); ++i)
    device_->run(ops::LoadBatch{.replicas = to[i].replicas,
                                .batch = to[i].batch,
                                .channels = 1,
                                .height = 1,
                                .width = to[i].row_size(),
                                .points = device_->holds_data() ? features_.at(i).data() : nullptr,
                                .indices = feature_indices_.data(),
                                .begin = begin_.data(),
                                .draws = draws,
                                .key = key,
                                .x = to[i].block()});
}

void Shards::sort_by_class(const std::vector<int64_t>& repeats) {
  const std::vector<int32_t> labels = labels_.host();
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

void Shards::sample(Column column, const RandomKey& key, uint32_t draws, const Tensor& to) const {
  if (to.replicas > 0) gather(columns_.at(column), key, draws, {to, {}});
}

void Shards::sample(const RandomKey& key, uint32_t draws, const Batch& to) const {
  if (to.x.replicas == 0) return;
  if (to.x.shape.size() != shape().size())
    fail(ErrorCode::kData,
         "expected a batch buffer for samples of {}, got one for {} when reading dataset {}; allocate it "
         "with the dataset's sample shape",
         shape().text(), to.x.shape.text(), data_.name());
  gather(columns_.at(Column::kImages), key, draws, to);
}

ops::LoadBatch Shards::load(const Resident& from, const Batch& to) const {
  // Scale pixels from [0, 255] to [-1, 1], the range of the generators' tanh.
  return {.replicas = to.x.replicas,
          .batch = to.x.batch,
          .channels = from.shape.channels,
          .height = from.shape.height,
          .width = from.shape.width,
          .images = from.images,
          .points = from.points,
          .labels = labels_.data(),
          .indices = indices_.data(),
          .begin = begin_.data(),
          .scale = 1.f / 127.5f,
          .shift = -1.f,
          .x = to.x.block(),
          .y = to.y.block()};
}

void Shards::gather(const Resident& from, const RandomKey& key, uint32_t draws, const Batch& to) const {
  ops::LoadBatch op = load(from, to);
  op.draws = draws;
  op.key = key;
  device_->run(op);
}

double Shards::divergence(int64_t worker, const std::vector<int64_t>& workers) const {
  const std::vector<int64_t>& worker_counts = class_counts()[worker];
  std::vector<double> pooled_counts(worker_counts.size());
  for (const int64_t other : workers)
    for (size_t y = 0; y < pooled_counts.size(); ++y) pooled_counts[y] += static_cast<double>(class_counts()[other][y]);
  const double worker_total = std::accumulate(worker_counts.begin(), worker_counts.end(), 0.0);
  const double pooled_total = std::accumulate(pooled_counts.begin(), pooled_counts.end(), 0.0);
  double sum = 0;
  for (size_t y = 0; y < pooled_counts.size(); ++y) {
    const auto count = static_cast<double>(worker_counts[y]);
    if (count > 0) sum += count / pooled_total * std::log(count / worker_total * pooled_total / pooled_counts[y]);
  }
  return sum;
}

}  // namespace agon
