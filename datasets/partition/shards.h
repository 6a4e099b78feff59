#pragma once

#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

class Network;
struct Batch;

/// Returns each worker's number of samples, given `class_counts` [workers][classes].
std::vector<int64_t> sizes_of(const std::vector<std::vector<int64_t>>& class_counts);

/// Holds a partitioned dataset on a device and samples batches from it. Images are stored as uint8 and converted to
/// floats in [-1, 1] when sampled. A GPU gets only the local shards, and streams them if it has no room.
class Shards {
 public:
  /// Uploads the images and labels of `data`. `partition` may have empty shards for remote workers; `class_counts`
  /// [workers][classes] covers all. Throws Error(kData) if the three are inconsistent.
  Shards(std::shared_ptr<Device> device, const Dataset& data, const Partition& partition,
         std::vector<std::vector<int64_t>> class_counts);
  /// Creates shards without data, for dry runs.
  Shards(std::shared_ptr<Device> device, Shape sample, std::vector<std::vector<int64_t>> class_counts);

  /// Uploads a further `column` of the data, if `schema` has it. The schema describes the data of all workers, because
  /// a process may hold none.
  void add_column(Column column, const Schema& schema);
  /// Uploads the attributes as the built-in networks get them; see AnnotationInfo::Attribute::normalize().
  void add_normalized_attributes(const Schema& schema);
  /// Moves the last `channels` channels of each image to the column of the conditions. Copies the data.
  void split_off_conditions(int64_t channels);

  /// Returns shards that contain only the samples of class `label`. The images are shared, not copied.
  Shards of_class(int64_t label) const;

  /// Draws each worker's next images [workers, batch, H, W, C] and labels into `to`, without replacement within an
  /// epoch. The position in the epoch follows from the iteration and the draw number in `key`, given `draws` batches
  /// per iteration.
  void sample(const RandomKey& key, uint32_t draws, const Batch& to) const;
  /// Overwrites `to` [workers, batch, ...] with a `column` of the batch that sample() draws with these arguments.
  void sample(Column column, const RandomKey& key, uint32_t draws, const Tensor& to) const;
  /// Sorts every shard by class, so that the labels that sample() draws follow from class_counts() alone, and makes
  /// each sample of class y occur repeats[y] times in an epoch. Does not change size() or class_counts().
  void sort_by_class(const std::vector<int64_t>& repeats);
  /// Computes and caches the outputs of the frozen `backbone` for all local samples, `batch` samples at a time. Each
  /// sample is run as a batch of one, so that its features do not depend on the other samples.
  void cache_features(const std::shared_ptr<const Network>& backbone, int64_t batch, Precision precision);
  /// Returns the shapes of the cached features; none before cache_features().
  const std::vector<Shape>& feature_shapes() const { return feature_shapes_; }
  /// Overwrites `to`, [N, b, ...] each, with the cached features of the batch that sample() draws with these arguments.
  void sample_features(const RandomKey& key, uint32_t draws, const std::vector<Tensor>& to) const;

  /// Returns the number of samples m_n of a worker.
  int64_t size(int64_t worker) const { return sizes_[worker]; }
  /// Returns a worker's number of samples of class `label`, or of all classes if `label` is negative.
  int64_t size(int64_t worker, int64_t label) const { return label < 0 ? size(worker) : class_counts()[worker][label]; }
  /// Returns the class counts [workers][classes]; unlabeled data count as one class.
  const std::vector<std::vector<int64_t>>& class_counts() const { return class_counts_; }
  /// Returns the KL divergence of `worker`'s class distribution from the pooled one of `workers`, weighted by its
  /// fraction m_n / |B| of their samples (FeGAN's score; Guirguis et al. 2020).
  double divergence(int64_t worker, const std::vector<int64_t>& workers) const;

  /// Returns the shape of one image.
  Shape shape() const { return columns_.at(Column::kImages).shape; }
  /// Returns the shape of one sample's `column`, or nullopt if it was not added.
  std::optional<Shape> shape(Column column) const;

 private:
  /// Holds some channels of all samples, where the device can read them.
  struct Resident {
    Shape shape;
    const uint8_t* images = nullptr;
    const float* points = nullptr;
    std::shared_ptr<const void> storage = {};  // owns one of the two
  };
  /// Makes `shape.channels` channels of the local samples of `data`, from `first_channel` on, readable by the device.
  Resident resident(const Dataset& data, const Shape& shape, int64_t first_channel = 0) const;
  /// Uploads `values` [samples, attributes] as the column of the attributes.
  void add_attributes(const Shape& shape, const std::vector<float>& values);
  /// Uploads the concatenated shards to indices_, and the offset of each shard to begin_.
  void upload_indices(const Partition& partition);
  void upload_feature_indices();
  /// Returns the operation that loads a batch of `from` into `to`. The caller sets its random key.
  ops::LoadBatch load(const Resident& from, const Batch& to) const;
  void gather(const Resident& from, const RandomKey& key, uint32_t draws, const Batch& to) const;

  std::shared_ptr<Device> device_;
  Dataset data_;
  std::vector<Shape> feature_shapes_;
  std::vector<int64_t> sizes_;
  std::vector<std::vector<int64_t>> class_counts_;  // [workers][classes]
  // Sorted indices of the samples of data_ that are on the device. indices_ holds positions in this list.
  std::vector<int32_t> kept_;
  std::map<Column, Resident> columns_;
  Buffer<int32_t> labels_, indices_;
  Buffer<int64_t> begin_;
  std::vector<int32_t> cached_;          // the samples that have features, ascending
  std::vector<Buffer<float>> features_;  // [cached_.size(), ...] each
  Buffer<int32_t> feature_indices_;      // as indices_, but into cached_
};

}  // namespace agon
