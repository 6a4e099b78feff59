#pragma once

// The interface between the engine and its backends: Device and Buffer.

#include <cstddef>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "kernels/error.h"
#include "kernels/open_device.h"
#include "kernels/ops.h"

namespace agon {

/// Describes a GPU, like torch.cuda.get_device_properties(). All fields are 0 for other devices.
struct DeviceProperties {
  int64_t multiprocessors = 0;     ///< 40 on a T4, 132 on an H100
  int64_t compute_capability = 0;  ///< 75 for 7.5
  int64_t memory = 0;              ///< bytes
  bool deterministic = false;  ///< AGON_CUDA_ALGO selects kernels whose results do not depend on where a worker runs

  /// Returns true for a GPU.
  bool is_gpu() const { return multiprocessors > 0; }
};

/// Executes operations (kernels/ops.h) on the CPU or on a GPU. Operations are queued and run in order, possibly later;
/// download() and synchronize() wait for them and throw their errors. Any other call may throw them too.
class Device {
 public:
  virtual ~Device() = default;

  /// Returns the name that open_device() accepts, such as "cpu" or "cuda:0".
  virtual std::string name() const = 0;
  /// Returns a human-readable description of the hardware.
  virtual std::string description() const = 0;
  /// Returns a GPU's multiprocessor count, compute capability and memory, or zeros for another device.
  virtual DeviceProperties properties() const { return {}; }
  /// Tells the device whether all other ranks are waiting for this rank. While they are, the CPU backend also uses
  /// their cores.
  virtual void set_exclusive(bool /*exclusive*/) {}
  /// Names the layer that the following operations belong to, for profilers; empty between layers.
  virtual void annotate(std::string_view /*layer*/) {}

  /// Allocates zeroed, 64-byte aligned memory. Throws Error(kRun) with the requested size if memory is exhausted.
  virtual void* allocate(size_t bytes) = 0;
  /// Frees memory from allocate(). Queued operations that use it still run correctly; if one fails, the next call
  /// throws its error.
  virtual void release(void* memory) noexcept = 0;

  /// Makes a dataset in host memory, `samples` [count, sample_bytes], available to ops::LoadBatch. Returns the pointer
  /// to pass to that operation; no other operation may read it. A GPU keeps a copy of the dataset while it has room,
  /// and otherwise streams each batch from the host, with the same results. The samples must not change, and the
  /// returned pointer must not outlive the device.
  virtual std::shared_ptr<const void> map_dataset(std::shared_ptr<const void> samples, int64_t /*count*/,
                                                  size_t /*sample_bytes*/) {
    return samples;
  }

  /// Copies from the host to the device, after the queued operations. The source can be reused on return.
  virtual void upload(void* to, const void* from_host, size_t bytes) = 0;
  /// Copies from the device to the host. Blocks until the queued operations have run.
  virtual void download(void* to_host, const void* from, size_t bytes) = 0;
  /// Queues a copy within the device.
  virtual void copy(void* to, const void* from, size_t bytes) = 0;
  /// Returns true if operations can read host memory directly, so that a dataset need not be copied.
  virtual bool reads_host_memory() const { return false; }
  /// Returns false if memory has no contents, as on PyTorch's "meta" device: uploads are discarded and downloads return
  /// zeros, so callers can skip computing values on the host.
  virtual bool holds_data() const { return true; }

  /// Submits the queued operations, without necessarily waiting for them.
  virtual void flush() = 0;
  /// Submits the queued operations and waits until they have run.
  virtual void synchronize() = 0;

  /// Returns the bytes of device memory reserved, including cached blocks and workspaces (as
  /// torch.cuda.memory_reserved). Returns 0 for a device that uses host memory.
  virtual size_t memory_bytes() const { return 0; }

// Queues an operation; there is one overload for each struct in kernels/ops.h.
#define AGON_DECLARE(Operation) virtual void run(const ops::Operation& operation) = 0;
  AGON_OPERATIONS(AGON_DECLARE)
#undef AGON_DECLARE
};

/// Downloads `count` elements into a vector. Blocks until the queued operations have run.
template <class T>
std::vector<T> to_host(Device& device, const T* from, int64_t count) {
  std::vector<T> values(count);
  if (count > 0) device.download(values.data(), from, values.size() * sizeof(T));
  return values;
}

/// Owns an array of T in device memory. Move-only.
template <class T>
class Buffer {
 public:
  Buffer() = default;
  /// Allocates `count` zeroed elements. Throws Error(kRun) if memory is exhausted.
  Buffer(std::shared_ptr<Device> device, int64_t count)
      : device_(std::move(device)),
        data_(count > 0 ? static_cast<T*>(device_->allocate(static_cast<size_t>(count) * sizeof(T))) : nullptr),
        count_(count) {}
  Buffer(const Buffer&) = delete;
  Buffer& operator=(const Buffer&) = delete;
  Buffer(Buffer&& other) noexcept { swap(other); }
  Buffer& operator=(Buffer&& other) noexcept {
    swap(other);
    return *this;
  }
  ~Buffer() {
    if (data_) device_->release(data_);
  }

  /// Returns the device address, or null for an empty buffer.
  T* data() const { return data_; }
  /// Returns the number of elements.
  int64_t size() const { return count_; }
  /// Returns true unless the buffer is empty.
  explicit operator bool() const { return data_ != nullptr; }

  /// Uploads to the start of the buffer. Throws Error(kUsage) if there are more than size() elements.
  void set(std::span<const T> host) {
    if (std::ssize(host) > count_)
      fail(ErrorCode::kUsage, "set() expected at most {} values, the size of the buffer, got {}", count_, host.size());
    device_->upload(data_, host.data(), host.size_bytes());
  }
  /// Downloads all elements. Blocks until the queued operations have run.
  std::vector<T> host() const { return count_ > 0 ? to_host<T>(*device_, data_, count_) : std::vector<T>(); }

 private:
  void swap(Buffer& other) noexcept {
    std::swap(device_, other.device_);
    std::swap(data_, other.data_);
    std::swap(count_, other.count_);
  }

  std::shared_ptr<Device> device_;
  T* data_ = nullptr;
  int64_t count_ = 0;
};

}  // namespace agon
