#pragma once

// oneDNN at its best, the baseline of the microbenchmarks.

#include <functional>

#include "kernels/ops.h"

namespace agon::cpu {

/// Holds an operation whose operands are already in oneDNN's preferred layouts and types.
struct Baseline {
  static constexpr int kVariants = 6;

  std::function<void()> run;              ///< computes all replicas; empty if there is no optimized kernel
  std::function<void()> reorder_weights;  ///< converts the weights to oneDNN's layout, or their gradient from it
  std::function<void()> finish;           ///< stores the output in agon's layout, and stops OpenMP's spinning threads
};

/// Prepares oneDNN to run `op` on `threads` threads. `variant`, below Baseline::kVariants, selects the primitive, the
/// layout, and whether the threads share each replica or take one each. A convolution of 1 x 1 images is treated as a
/// dense layer. The result's `run` is empty if the variant does not apply.
Baseline dnnl_baseline(const ops::Convolution& op, int threads, int variant);

}  // namespace agon::cpu
