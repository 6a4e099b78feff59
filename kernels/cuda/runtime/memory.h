#pragma once

// Device memory allocation and uploads.

#include <cstddef>
#include <functional>
#include <map>
#include <string>
#include <unordered_map>

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

/// Queues a copy from pageable host memory to the device. The source can be modified or freed on return.
void upload_async(void* to, const void* from_host, size_t bytes, cudaStream_t stream);

/// Caches released blocks for stream-ordered reuse: a block can be handed out again while queued work still uses it,
/// because the new owner's work is queued later. Blocks are never split, so a request of the same size gets a cached
/// address, which keeps captured graphs valid.
class CachingAllocator {
 public:
  /// Serves the work on `stream`. `device` appears in error messages.
  CachingAllocator(std::string device, cudaStream_t stream) : device_(std::move(device)), stream_(stream) {}
  ~CachingAllocator();
  CachingAllocator(const CachingAllocator&) = delete;
  CachingAllocator& operator=(const CachingAllocator&) = delete;

  /// Returns uninitialized, 256-byte aligned memory. Throws Error(kRun) if memory is exhausted even without the cache.
  void* allocate(size_t bytes);
  /// Returns a block to the cache.
  void release(void* memory) noexcept;
  /// Returns the bytes in use.
  size_t allocated() const { return allocated_; }
  /// Returns the bytes obtained from the driver: those in use and those cached.
  size_t reserved() const { return reserved_; }
  /// Returns how often trim() has run. Each call invalidates the addresses in captured graphs.
  int trims() const { return trims_; }
  /// Waits for the stream, and frees the cached blocks.
  void trim();

  std::function<void(size_t bytes)> before_growth;  ///< called before a new block is requested from the driver

 private:
  std::string device_;
  cudaStream_t stream_;
  std::multimap<size_t, void*> idle_;
  std::unordered_map<void*, size_t> sizes_;
  size_t allocated_ = 0, reserved_ = 0;
  int trims_ = 0;
};

}  // namespace agon::cuda
