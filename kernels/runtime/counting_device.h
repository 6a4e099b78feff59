#pragma once

#include <cstdint>
#include <memory>

#include "kernels/device.h"

namespace agon {

/// What operations cost.
struct Cost {
  double flops = 0;      ///< multiply-adds of products (dense layers and convolutions), times two
  double bytes = 0;      ///< of all operands, each read or written once
  int64_t launches = 0;  ///< operations

  Cost& operator+=(const Cost& other) {
    flops += other.flops, bytes += other.bytes, launches += other.launches;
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

#define AGON_DECLARE(Operation) Cost cost(const ops::Operation& operation);
AGON_OPERATIONS(AGON_DECLARE)
#undef AGON_DECLARE

/// A device that computes and stores nothing: it only counts the operations that it gets. Its addresses have no memory
/// behind them, and every download returns zeros. An algorithm that runs on it forecasts its own runs.
class CountingDevice final : public Device {
 public:
  std::string name() const override { return "counting"; }
  std::string description() const override { return "counts operations, and computes nothing"; }

  void* allocate(size_t bytes) override;
  void release(void*) noexcept override {}
  void upload(void*, const void*, size_t) override {}
  void download(void* to_host, const void* from, size_t bytes) override;
  void copy(void* to, const void* from, size_t bytes) override;
  bool reads_host_memory() const override { return true; }
  void flush() override {}
  void synchronize() override {}

#define AGON_COUNT(Operation) \
  void run(const ops::Operation& operation) override { total_ += cost(operation); }
  AGON_OPERATIONS(AGON_COUNT)
#undef AGON_COUNT

  const Cost& total() const { return total_; }  ///< of everything so far

 private:
  Cost total_;
  uintptr_t next_ = 1 << 20;  // the next free address
};

}  // namespace agon
