#pragma once

#include <functional>

struct dim3;

namespace cuda_emulation {

/// Calls the kernel for each thread of a block of this shape, with its threadIdx. A thread that reaches a barrier waits
/// in its fiber until the others have come; without barriers one fiber runs them all, one after the other. Aborts when
/// all wait, but not for the same.
void run_block(const dim3& shape, const std::function<void()>& kernel);

void wait_for_block();  ///< __syncthreads
void wait_for_warp();   ///< of 32 threads
int current_thread();

}  // namespace cuda_emulation
