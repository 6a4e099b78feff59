#pragma once

#include <memory>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "datasets/sites.h"
#include "engine/distributed/world.h"

namespace agon {

/// How many samples each worker has, from how many of each class.
std::vector<int64_t> sizes_of(const std::vector<std::vector<int64_t>>& class_counts);

/// A dataset on a device, dealt to workers: images stay U8 there and become floats in [-1, 1] as batches are drawn.
class Shards {
 public:
  /// `partition` may lack the samples of workers elsewhere, `class_counts` has those of all.
  Shards(std::shared_ptr<Device> device, const Dataset& data, const Partition& partition,
         std::vector<std::vector<int64_t>> class_counts);
  /// Each worker has the data of its site. Of those elsewhere only the numbers are known, and no sample can be drawn.
  Shards(std::shared_ptr<Device> device, const Sites& sites)
      : Shards(std::move(device), sites.local_workers(), sites.partition(), sites.all().workers) {}
  /// For a device that only counts.
  Shards(std::shared_ptr<Device> device, Shape sample, std::vector<std::vector<int64_t>> class_counts)
      : device_(std::move(device)),
        sample_(sample),
        sizes_(sizes_of(class_counts)),
        class_counts_(std::move(class_counts)) {}

  /// Draws the next batch of every worker into `to` [N, b, H, W, C]: its shard in a fresh random order each epoch, so
  /// that every sample is seen once per epoch. The position follows from (iteration, draw): `draws` batches per
  /// iteration.
  void sample(const RandomKey& key, uint32_t draws, const Batch& to) const;
  /// The samples at `positions` [N, b] of the workers' shards; `key` says whose.
  void pick(const StridedPtr<const int32_t>& positions, const RandomKey& key, const Batch& to) const {
    read(positions, key, 1, to);
  }
  /// From now on only pick() and the shards' sizes tell of the data; everything else throws Error(kUsage).
  void seal() { sealed_ = true; }
  void check_open() const;

  int64_t size(int64_t worker) const { return sizes_[worker]; }  ///< m_n
  /// The samples of one class; -1: of all.
  int64_t size(int64_t worker, int64_t label) const { return label < 0 ? size(worker) : class_counts()[worker][label]; }
  /// How many samples of each class every worker has [workers][classes]; without labels there is one class.
  const std::vector<std::vector<int64_t>>& class_counts() const {
    check_open();
    return class_counts_;
  }
  /// KL(classes of this worker || classes of these) m_n / |B|: how far its classes differ, and how much of all it has.
  double divergence(int64_t worker, const std::vector<int64_t>& for_workers) const;
  double mean_size() const;  ///< m = floor(|B| / N)
  Shape shape() const { return sample_; }

 private:
  void read(const StridedPtr<const int32_t>& positions, const RandomKey& key, uint32_t draws, const Batch& to) const;

  bool sealed_ = false;
  std::shared_ptr<Device> device_;
  Dataset data_;  // keeps its memory alive where the device reads that
  Shape sample_;
  std::vector<int64_t> sizes_;
  std::vector<std::vector<int64_t>> class_counts_;  // [workers][classes]
  const uint8_t* images_ = nullptr;  // in the buffer, or the dataset's own where the device can read that
  const float* points_ = nullptr;
  Buffer<uint8_t> image_buffer_;
  Buffer<float> point_buffer_;
  Buffer<int32_t> labels_, indices_;
  Buffer<int64_t> begin_;
};

}  // namespace agon
