#include "datasets/sample_buffer.h"

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <new>

#include "engine/io/temporary_file.h"
#include "kernels/available_cores.h"

namespace agon {
namespace {

constexpr size_t kMaxBytesOnHeap = 256 << 20, kMinBytesOnDisk = 1 << 20;

std::atomic<size_t> sample_bytes_on_heap = 0;  // The limit is that of the process, which may have many datasets.

/// Allocates `size` zero bytes on the heap, or in a memory-mapped temporary file if the heap budget is used up.
std::shared_ptr<uint8_t> allocate_samples(size_t size) {
  if (!SampleBuffer::fits_in_memory(size)) return TemporaryFile("the decoded samples").map(size);
  auto* const memory = static_cast<uint8_t*>(std::calloc(std::max<size_t>(size, 1), 1));
  if (!memory) throw std::bad_alloc();
  sample_bytes_on_heap += size;
  const auto release = [size](uint8_t* bytes) {
    std::free(bytes);
    sample_bytes_on_heap -= size;
  };
  return {memory, release};
}

}  // namespace

SampleBuffer::SampleBuffer(size_t size) : data_(allocate_samples(size)), size_(size), capacity_(size) {}

bool SampleBuffer::fits_in_memory(size_t size) {
  if (size < kMinBytesOnDisk) return true;
  const size_t budget = std::min<size_t>(kMaxBytesOnHeap, available_memory() / 4);
  return size <= budget && sample_bytes_on_heap <= budget - size;
}

void SampleBuffer::append(std::span<const uint8_t> bytes) {
  if (size_ + bytes.size() > capacity_) {
    const size_t capacity = std::max(size_ + bytes.size(), 2 * size_);
    std::shared_ptr<uint8_t> larger = allocate_samples(capacity);
    std::copy(begin(), end(), larger.get());
    data_ = std::move(larger);
    capacity_ = capacity;
  }
  std::copy_n(bytes.data(), bytes.size(), end());
  size_ += bytes.size();
}

}  // namespace agon
