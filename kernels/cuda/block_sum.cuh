#pragma once

// Deterministic block-wide sums.

#include "kernels/cuda/compensated_sum.cuh"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {

/// Returns the sum of `value` over the block, to every thread. The block size must be a power of two up to kThreads.
template <class T>
__device__ T block_sum(T value) {
  __shared__ T shared[kThreads];
  shared[threadIdx.x] = value;
  // Tree reduction: in each round, the lower half of the remaining threads adds the values of the upper half.
  for (unsigned half = blockDim.x / 2; half > 0; half /= 2) {
    __syncthreads();
    if (threadIdx.x < half) shared[threadIdx.x] += shared[threadIdx.x + half];
  }
  __syncthreads();
  const T sum = shared[0];
  __syncthreads();  // before shared memory is reused
  return sum;
}

}  // namespace agon::cuda
