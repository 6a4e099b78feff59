#pragma once

// The packed copies of weights with WeightLifetime::kConstant.

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>

namespace agon::cpu {

/// Keeps what kernels have packed from constant weights, until their memory is written or released. Several threads
/// may call get() at once; the other functions must not run beside a kernel.
class PackedWeights {
 public:
  enum Kernel : int64_t { kGemm, kConvolution };
  /// Tells apart the copies that begin at one weight: a Kernel, and then its shape and its part.
  using Layout = std::array<int64_t, 9>;

  /// Returns a copy of `floats` elements, aligned to 64 bytes. The first call for `weights` and `layout` fills it by
  /// calling `pack`.
  const float* get(const float* weights, const Layout& layout, int64_t floats, const std::function<void(float*)>& pack);
  /// Drops the copies of the weights in the block of memory that holds `address`.
  void forget(const void* address);

  /// Notes that a block of memory has been allocated.
  void add_block(const void* begin, size_t bytes) { blocks_[static_cast<const char*>(begin)].bytes = bytes; }
  /// Notes that a block of memory is released.
  void remove_block(const void* begin) { blocks_.erase(static_cast<const char*>(begin)); }

 private:
  struct Copy {
    std::once_flag is_packed;
    std::unique_ptr<float[]> memory;
    float* aligned = nullptr;
  };
  struct Block {
    size_t bytes = 0;
    std::map<std::pair<const float*, Layout>, Copy> copies;
  };
  Block* block_of(const void* address);

  std::mutex mutex_;
  std::map<const char*, Block> blocks_;  // by their beginning
};

}  // namespace agon::cpu
