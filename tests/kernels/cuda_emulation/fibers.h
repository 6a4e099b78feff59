#pragma once

// Cooperative scheduling of emulated CUDA threads.

#include <functional>

struct dim3;

namespace cuda_emulation {

/// Calls the kernel for each thread of a block, with threadIdx set. A thread that reaches a barrier is suspended in its
/// fiber until the others arrive. Aborts if threads deadlock at different barriers.
void run_block(const dim3& shape, const std::function<void()>& kernel);

/// Waits for all threads of the block (__syncthreads).
void wait_for_block();
/// Waits for the 32 threads of the warp.
void wait_for_warp();
/// Returns the calling thread's linear index within its block.
int current_thread();

}  // namespace cuda_emulation
