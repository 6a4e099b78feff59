#pragma once

// The datasets of a GPU: in its memory while there is room, and else streamed from the host.

#include <cstdint>
#include <list>
#include <memory>
#include <string>

#include "kernels/cuda/runtime/memory.h"
#include "kernels/ops.h"

namespace agon::cuda {

/// Holds a dataset that was passed to Device::map_dataset(). In ops::LoadBatch, the pointer `images` or `points` is the
/// address of this struct, not of the samples.
struct MappedDataset {
  std::shared_ptr<const void> host;  ///< [count, sample_bytes], pageable
  int64_t count;
  size_t sample_bytes;
  void* resident = nullptr;  ///< the copy in device memory; null before the first batch, and if it is streamed

  // The pinned staging buffer of a streamed dataset.
  int64_t capacity = 0;  ///< samples
  std::shared_ptr<void> pinned = {};
  int32_t* request = nullptr;   ///< [1 + capacity] the number of samples to stage, then their indices
  std::byte* staged = nullptr;  ///< [capacity, sample_bytes]

  /// Returns the size of all samples.
  size_t bytes() const { return count * sample_bytes; }
  /// Returns true once the dataset is resident or streamed.
  bool is_placed() const { return resident || pinned; }
};

/// Keeps datasets in device memory until an allocation needs their room.
class Datasets {
 public:
  /// Watches the growth of `memory`. `device` appears in messages.
  Datasets(CachingAllocator& memory, std::string device);
  Datasets(const Datasets&) = delete;
  Datasets& operator=(const Datasets&) = delete;

  /// Registers a dataset. It takes no room before place(), so temporary allocations until then cannot evict it.
  const MappedDataset* add(MappedDataset dataset) { return &datasets_.emplace_back(std::move(dataset)); }
  /// Uploads a dataset if there is room. Throws Error(kRun) if there is none, and no pinned memory either.
  void place(MappedDataset& dataset, cudaStream_t stream);
  /// Frees a dataset, which no queued work may use.
  void remove(const MappedDataset* dataset) noexcept;
  /// Returns the dataset that `op` reads, or null if it reads ordinary device memory.
  MappedDataset* find(const ops::LoadBatch& op);
  /// Returns how many datasets have been removed. Each removal invalidates the addresses in captured graphs.
  int removals() const { return removals_; }

 private:
  /// Returns true if `bytes` of device memory are free, if necessary after emptying the allocator's cache.
  bool has_room(size_t bytes);
  /// Evicts datasets, the largest first, until `bytes` can be allocated beside the others.
  void make_room(size_t bytes);
  /// Allocates the dataset's pinned staging buffer. Throws Error(kRun) if the host cannot pin that memory.
  void start_streaming(MappedDataset& dataset) const;

  CachingAllocator& memory_;
  std::string device_;
  std::list<MappedDataset> datasets_;
  int removals_ = 0;
};

/// Queues the host's copying of the requested samples into the staging buffer. Can be captured in a graph.
void stage_samples(const MappedDataset& dataset, cudaStream_t stream);

}  // namespace agon::cuda
