#pragma once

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
  /// Uploads `data`. `partition` may have empty shards for remote workers; `class_counts` [workers][classes] covers
  /// all. Throws Error(kData) if the three are inconsistent.
  Shards(std::shared_ptr<Device> device, const Dataset& data, const Partition& partition,
         std::vector<std::vector<int64_t>> class_counts);
  /// Creates shards without data, for dry runs.
  Shards(std::shared_ptr<Device> device, Shape sample, std::vector<std::vector<int64_t>> class_counts)
      : device_(std::move(device)),
        sample_(sample),
        sizes_(sizes_of(class_counts)),
        class_counts_(std::move(class_counts)),
        samples_{sample} {}

  /// Returns shards that contain only the samples of class `label`. The images are shared, not copied.
  Shards of_class(int64_t label) const;

  /// Draws each worker's next batch into `to` [workers, batch, H, W, C], without replacement within an epoch. The
  /// position in the epoch follows from the iteration and the draw number in `key`, given `draws` batches per
  /// iteration.
  void sample(const RandomKey& key, uint32_t draws, const Batch& to) const;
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
  /// Makes the last `channels` channels of each sample its Batch::condition. Copies the data.
  void split_off_conditions(int64_t channels);
  /// Moves the last `channels` channels of each sample to its mask, which only sample_masks() returns. Copies the data.
  void split_off_masks(int64_t channels) { split_off(channels, masks_); }
  /// Keeps the samples of `masks` for sample_masks(); it must have as many as the data.
  void set_masks(const Dataset& masks) { masks_ = resident(masks, 0, masks.channels()); }
  /// Overwrites `to` [N, b, H, W, channels] with the masks of the batch that sample() draws with these arguments.
  void sample_masks(const RandomKey& key, uint32_t draws, const Tensor& to) const;
  /// Uploads the paired images, Dataset::conditions(), for sample_pairs(). Their `shape` is passed in, because a
  /// process without samples cannot read it from its data.
  void keep_pairs(const Shape& shape);
  /// Returns the shape that keep_pairs() was given, if it was called.
  std::optional<Shape> pair_shape() const { return pair_shape_; }
  /// Overwrites `to` [N, b, H', W', C'] with the conditions of the batch that sample() draws with these arguments.
  void sample_pairs(const RandomKey& key, uint32_t draws, const Tensor& to) const;
  /// Sets each sample's Batch::condition to its row of `values` [samples, count]. `values` is empty in a process
  /// without samples.
  void set_conditions(int64_t count, const std::vector<float>& values);

  /// Returns the number of samples m_n of a worker.
  int64_t size(int64_t worker) const { return sizes_[worker]; }
  /// Returns a worker's number of samples of class `label`, or of all classes if `label` is negative.
  int64_t size(int64_t worker, int64_t label) const { return label < 0 ? size(worker) : class_counts()[worker][label]; }
  /// Returns the class counts [workers][classes]; unlabeled data count as one class.
  const std::vector<std::vector<int64_t>>& class_counts() const { return class_counts_; }
  /// Returns the KL divergence of `worker`'s class distribution from the pooled one of `workers`, weighted by its
  /// fraction m_n / |B| of their samples (FeGAN's score; Guirguis et al. 2020).
  double divergence(int64_t worker, const std::vector<int64_t>& workers) const;

  /// Returns the shape of one sample.
  Shape shape() const { return sample_; }
  /// Returns the shape of one sample's Batch::condition, if it has one.
  std::optional<Shape> condition() const { return condition_; }

 private:
  /// Holds some channels of all samples, where the device can read them.
  struct Resident {
    Shape shape;
    const uint8_t* images = nullptr;
    const float* points = nullptr;
    std::shared_ptr<const void> storage = {};  // owns one of the two
  };
  /// Makes `channels` channels of the local samples of `data`, from `first_channel` on, readable by the device.
  Resident resident(const Dataset& data, int64_t first_channel, int64_t channels) const;
  void split_off(int64_t channels, Resident& to);
  /// Uploads the concatenated shards to indices_, and the offset of each shard to begin_.
  void upload_indices(const Partition& partition);
  void upload_feature_indices();
  /// Returns the operation that loads a batch of `from` into `to`. The caller sets its random key.
  ops::LoadBatch load(const Resident& from, const Batch& to) const;
  void gather(const Resident& from, const RandomKey& key, uint32_t draws, const Batch& to) const;

  std::shared_ptr<Device> device_;
  Dataset data_;
  Shape sample_;
  std::optional<Shape> condition_, pair_shape_;
  std::vector<Shape> feature_shapes_;
  std::vector<int64_t> sizes_;
  std::vector<std::vector<int64_t>> class_counts_;  // [workers][classes]
  // Sorted indices of the samples of data_ that are on the device. indices_ holds positions in this list.
  std::vector<int32_t> kept_;
  Resident samples_, conditions_, masks_, pairs_;
  Buffer<int32_t> labels_, indices_;
  Buffer<int64_t> begin_;
  std::vector<int32_t> cached_;          // the samples that have features, ascending
  std::vector<Buffer<float>> features_;  // [cached_.size(), ...] each
  Buffer<int32_t> feature_indices_;      // as indices_, but into cached_
};

}  // namespace agon
