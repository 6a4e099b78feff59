// Storage for the pixels of many samples, which may exceed memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

namespace agon {

/// Holds contiguous bytes, like a std::vector, but spills to disk. The buffers of a process share a heap budget of
/// 256 MiB, or a quarter of `ulimit -d` or of the available memory if that is less. Beyond that budget, buffers of at
/// least 1 MiB are memory-mapped temporary files. These files have no name, so other users cannot open them, and they
/// are deleted even if the process crashes.
class SampleBuffer {
 public:
  SampleBuffer() = default;
  /// Allocates `size` zero bytes, aligned for any numeric type. Throws Error(kRun) if the temporary folder has no room.
  explicit SampleBuffer(size_t size);
  /// Copies `bytes`.
  explicit SampleBuffer(std::span<const uint8_t> bytes) { append(bytes); }
  /// Refers to `bytes`, which `owner` keeps alive, without copying them. They must not be written to.
  SampleBuffer(std::span<const uint8_t> bytes, const std::shared_ptr<const void>& owner)
      : data_(owner, const_cast<uint8_t*>(bytes.data())), size_(bytes.size()) {}
  SampleBuffer(const SampleBuffer&) = delete;
  SampleBuffer& operator=(const SampleBuffer&) = delete;

  /// Returns true if a new buffer of `size` bytes would be on the heap.
  static bool fits_in_memory(size_t size);

  /// Returns the bytes, which stay in place until append() is called.
  uint8_t* data() const { return data_.get(); }
  uint8_t* begin() const { return data(); }
  uint8_t* end() const { return data() + size_; }
  uint8_t& operator[](size_t index) const { return data()[index]; }
  /// Returns the bytes as values of another type.
  template <class T>
  T* as() const {
    return reinterpret_cast<T*>(data());
  }
  /// Returns the number of bytes.
  size_t size() const { return size_; }

  /// Appends `bytes`, which must not be part of this buffer. Throws like the constructor.
  void append(std::span<const uint8_t> bytes);

 private:
  std::shared_ptr<uint8_t> data_;
  size_t size_ = 0, capacity_ = 0;
};

}  // namespace agon
