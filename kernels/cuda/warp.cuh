#pragma once

// Kernels with one warp per row, and deterministic sums over a warp.

#include "kernels/cuda/compensated_sum.cuh"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {

constexpr int64_t kWarp = 32;  ///< threads per warp

/// Returns the sum of value(i) over i < count to every lane.
template <class Value>
__device__ float warp_sum(int64_t count, Value value) {
  CompensatedSum lane;
  for (int64_t i = threadIdx.x; i < count; i += kWarp) lane += value(i);
  float sum = lane.value();
  for (int mask = kWarp / 2; mask > 0; mask /= 2) sum += __shfl_xor_sync(0xffffffffu, sum, mask);
  return sum;
}

/// Calls body(replica, row) with blockDim.x threads per row; threadIdx.x is the lane.
template <class Body>
__global__ void __launch_bounds__(kThreads) each_row(int64_t replicas, int64_t rows, Body body) {
  const int64_t row = static_cast<int64_t>(blockIdx.x) * blockDim.y + threadIdx.y;
  if (row >= rows) return;
  for (int64_t r = blockIdx.y; r < replicas; r += gridDim.y) body(r, row);
}

/// Launches each_row, with a warp or a whole block for each row.
template <int64_t kLanes = kWarp, class Body>
void launch_each_row(Context& context, int64_t replicas, int64_t rows, const Body& body) {
  constexpr int64_t kRowsPerBlock = kThreads / kLanes;
  if (replicas * rows == 0) return;
  launch_kernel(context, each_row<Body>,
                dim3(static_cast<unsigned>(ceil_div(rows, kRowsPerBlock)), grid_rows(replicas)),
                dim3(kLanes, kRowsPerBlock), replicas, rows, body);
}

}  // namespace agon::cuda
