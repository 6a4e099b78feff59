#pragma once

// Reductions across blocks in a single launch, as in CUDA's threadFenceReduction sample.

#include "kernels/cuda/launch.cuh"

namespace agon::cuda {

/// Returns true in the block that is the last of `blocks` blocks to call this function with `counter` (see
/// Context::counters()). That block can read what the other blocks wrote before their calls, and so finish a reduction.
/// No block waits, and the counter is reset to zero. All threads of a block must call it.
__device__ inline bool is_last_block(uint32_t* counter, uint32_t blocks) {
  __shared__ bool last;
  __threadfence();
  __syncthreads();
  if (threadIdx.x == 0 && threadIdx.y == 0) {
    last = atomicAdd(counter, 1u) + 1 == blocks;
    if (last) *counter = 0;
    __threadfence();
  }
  __syncthreads();
  return last;
}

}  // namespace agon::cuda
