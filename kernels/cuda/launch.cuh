#pragma once

// Kernel launch helpers and fast index arithmetic.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

constexpr unsigned kThreads = 256;   ///< default block size
constexpr int64_t kMaxRows = 65535;  ///< limit of gridDim.y and gridDim.z; kernels loop beyond it

/// Returns ceil(a / b).
inline int64_t ceil_div(int64_t a, int64_t b) { return (a + b - 1) / b; }
/// Converts a size or a stride that check_count() has accepted to 32 bits.
AGON_DEVICE_INLINE uint32_t narrow(int64_t value) { return static_cast<uint32_t>(value); }
/// Clamps a grid's y or z extent to kMaxRows.
inline unsigned grid_rows(int64_t rows) { return static_cast<unsigned>(rows < kMaxRows ? rows : kMaxRows); }

/// Launches a kernel on the context's stream. Throws Error if the launch fails.
template <class... Parameters, class... Arguments>
void launch_kernel(Context& context, void (*kernel)(Parameters...), dim3 grid, dim3 block,
                   const Arguments&... arguments) {
  cudaLaunchConfig_t config{};
  config.gridDim = grid;
  config.blockDim = block;
  config.stream = context.stream();
  check(cudaLaunchKernelEx(&config, kernel, static_cast<Parameters>(arguments)...), "launching a kernel");
}

/// Holds the result of Divisor::divmod().
struct DivmodResult {
  uint32_t quotient;   ///< n / divisor
  uint32_t remainder;  ///< n % divisor
};

/// Divides by an invariant integer with a multiplication and a shift (Granlund & Montgomery 1994). Dividends must be
/// below 2^31.
class Divisor {
 public:
  explicit Divisor(int64_t divisor) : divisor_(static_cast<uint32_t>(divisor)) {
    while ((uint64_t{1} << shift_) < divisor_) ++shift_;
    factor_ = static_cast<uint32_t>(((uint64_t{1} << 32) * ((uint64_t{1} << shift_) - divisor_)) / divisor_ + 1);
  }
  /// Returns n / divisor.
  AGON_DEVICE_INLINE uint32_t quotient(uint32_t n) const {
    return (static_cast<uint32_t>(static_cast<uint64_t>(n) * factor_ >> 32) + n) >> shift_;
  }
  /// Returns n % divisor.
  AGON_DEVICE_INLINE uint32_t remainder(uint32_t n) const { return n - quotient(n) * divisor_; }
  /// Returns n / divisor and n % divisor, like Python's divmod(). Use it to split a flat index into an outer and an
  /// inner index: `const auto [row, col] = width.divmod(pixel);`
  AGON_DEVICE_INLINE DivmodResult divmod(uint32_t n) const {
    const uint32_t q = quotient(n);
    return {.quotient = q, .remainder = n - q * divisor_};
  }
  /// Returns the divisor.
  AGON_DEVICE_INLINE uint32_t value() const { return divisor_; }

 private:
  uint32_t divisor_, factor_, shift_ = 0;
};

/// Expands to the thread's global index along x.
#define AGON_THREAD_X (static_cast<int64_t>(blockIdx.x) * blockDim.x + threadIdx.x)

/// Calls body(replica, index) for `count` indices of every replica, one thread per index.
template <class Body>
__global__ void __launch_bounds__(kThreads) each_index(int64_t replicas, int64_t count, Body body) {
  const int64_t i = AGON_THREAD_X;
  if (i >= count) return;
  for (int64_t r = blockIdx.y; r < replicas; r += gridDim.y) body(r, static_cast<uint32_t>(i));
}

/// Launches each_index. Throws Error(kRun) if `count` exceeds 32-bit indices.
template <class Body>
void launch_each_index(Context& context, int64_t replicas, int64_t count, const Body& body) {
  if (replicas == 0 || count == 0) return;
  check_count(count);
  launch_kernel(context, each_index<Body>, dim3(static_cast<unsigned>(ceil_div(count, kThreads)), grid_rows(replicas)),
                dim3(kThreads), replicas, count, body);
}

}  // namespace agon::cuda
