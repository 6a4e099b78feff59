#pragma once

// A device that counts FLOPs, bytes and launches instead of computing.

#include <cstdint>
#include <map>
#include <memory>

#include "kernels/device.h"

namespace agon {

/// Holds the cost of one or more operations.
struct Cost {
  double flops = 0;      ///< 2 * multiply-adds of GEMMs and convolutions
  double bytes = 0;      ///< memory traffic if each operand is read or written once
  int64_t launches = 0;  ///< number of operations

  Cost& operator+=(const Cost& other) {
    flops += other.flops;
    bytes += other.bytes;
    launches += other.launches;
    return *this;
  }
  friend Cost operator-(const Cost& a, const Cost& b) {
    return {a.flops - b.flops, a.bytes - b.bytes, a.launches - b.launches};
  }
  friend Cost operator*(const Cost& cost, double times) {
    return {cost.flops * times, cost.bytes * times,
            static_cast<int64_t>(static_cast<double>(cost.launches) * times + 0.5)};
  }
};

// Returns the cost of an operation; there is one overload for each struct in kernels/ops.h.
#define AGON_DECLARE(Operation) Cost cost(const ops::Operation& operation);
AGON_OPERATIONS(AGON_DECLARE)
#undef AGON_DECLARE

/// Accumulates the cost of operations without running them, like PyTorch's "meta" device. Its addresses are not backed
/// by memory, and downloads return zeros. Dry runs use it to estimate an algorithm's cost.
class CountingDevice : public Device {
 public:
  std::string name() const override { return "counting"; }
  std::string description() const override { return "counts operations without running them"; }
  DeviceProperties properties() const override { return properties_; }
  /// Makes properties() return `properties`, so that the engine queues the same operations as on that GPU.
  void imitate(const DeviceProperties& properties) { properties_ = properties; }

  void* allocate(size_t bytes) override;
  void release(void* memory) noexcept override;
  void upload(void*, const void*, size_t) override {}
  void download(void* to_host, const void* from, size_t bytes) override;
  void copy(void* to, const void* from, size_t bytes) override;
  bool reads_host_memory() const override { return true; }
  bool holds_data() const override { return false; }
  void flush() override {}
  void synchronize() override {}

#define AGON_COUNT(Operation) \
  void run(const ops::Operation& operation) override { count(operation); }
  AGON_OPERATIONS(AGON_COUNT)
#undef AGON_COUNT

  /// Returns the cost of all operations and copies so far.
  const Cost& total() const { return total_; }
  /// Returns the bytes that are allocated now.
  int64_t allocated_bytes() const { return allocated_; }
  /// Returns the bytes of temporary memory that a GPU's libraries would need for the operations so far.
  int64_t workspace_bytes() const;
  /// Returns the most bytes that cuDNN and its copies of weights may add to workspace_bytes() on the imitated GPU.
  int64_t cudnn_bytes() const;

 private:
  template <class Operation>
  void count(const Operation& operation) {
    total_ += cost(operation);
  }
  void count(const ops::Convolution& operation);

  DeviceProperties properties_;
  Cost total_;
  std::map<void*, int64_t> sizes_;
  int64_t allocated_ = 0;
  int64_t workspace_ = 0;
  std::map<const float*, int64_t> convolution_weights_;  // bytes in cuDNN's layout, by address
  uintptr_t next_ = 1 << 20;                             // the next free address
};

}  // namespace agon
