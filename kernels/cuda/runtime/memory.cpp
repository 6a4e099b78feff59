// A caching allocator for device memory.
#include "kernels/cuda/runtime/memory.h"

#include "kernels/error.h"

namespace agon::cuda {
namespace {

std::string mebibytes(size_t bytes) { return fmt::format("{:.1f} MiB", static_cast<double>(bytes) / (1 << 20)); }

}  // namespace

void upload_async(void* to, const void* from_host, size_t bytes, cudaStream_t stream) {
  // The driver stages pageable memory before it returns, as PyTorch's non_blocking copies also assume.
  check(cudaMemcpyAsync(to, from_host, bytes, cudaMemcpyHostToDevice, stream), "copying to the device");
}

CachingAllocator::~CachingAllocator() {
  for (const auto& [memory, size] : sizes_) (void)cudaFree(memory);  // errors of a lost device do not matter here
}

void CachingAllocator::trim() {
  // Queued work may still use the blocks, and cudaFree() need not wait for it. Waiting for the whole device would
  // break another thread's graph capture.
  check(cudaStreamSynchronize(stream_), "freeing memory");
  for (const auto& [size, memory] : idle_) {
    check(cudaFree(memory), "freeing memory");
    sizes_.erase(memory);
    reserved_ -= size;
  }
  idle_.clear();
  ++trims_;
}

void* CachingAllocator::allocate(size_t bytes) {
  const size_t size = (bytes + 255) / 256 * 256;
  void* memory = nullptr;
  // Reuse a cached block of exactly this size. Otherwise ask the driver, and if it is out of memory, free the cache and
  // retry.
  if (const auto found = idle_.find(size); found != idle_.end()) {
    memory = found->second;
    idle_.erase(found);
  } else {
    if (before_growth) before_growth(size);
    cudaError_t error = cudaMalloc(&memory, size);
    if (error == cudaErrorMemoryAllocation && !idle_.empty()) {
      (void)cudaGetLastError();  // clears the error
      trim();
      error = cudaMalloc(&memory, size);
    }
    if (error == cudaErrorMemoryAllocation) {
      (void)cudaGetLastError();
      size_t available = 0, total = 0;
      check(cudaMemGetInfo(&available, &total), "querying free memory");
      fail(
          ErrorCode::kRun,
          "out of memory on {}: tried to allocate {}, but of {} in total only {} are free ({} are in use by this run); "
          "use fewer workers or a smaller batch",
          device_, mebibytes(size), mebibytes(total), mebibytes(available), mebibytes(allocated_));
    }
    check(error, "allocating memory");
    sizes_.emplace(memory, size);
    reserved_ += size;
  }
  allocated_ += size;
  return memory;
}

void CachingAllocator::release(void* memory) noexcept {
  const auto found = sizes_.find(memory);
  if (found == sizes_.end()) return;
  allocated_ -= found->second;
  idle_.emplace(found->second, memory);
}

}  // namespace agon::cuda
