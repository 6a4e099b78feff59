#pragma once

// Plain oneDNN implementations, the baseline of the microbenchmarks.

#include <functional>

#include "kernels/ops.h"

namespace agon::cpu {

/// Returns a function that runs replica 0 of a convolution with oneDNN alone, on one thread. The function is empty if
/// oneDNN has only its reference implementation for the shape.
std::function<void()> plain_dnnl(const ops::Convolution& operation);
/// Returns the same for a GEMM. The function is empty if oneDNN has no bf16 kernel for this processor.
std::function<void()> plain_dnnl(const ops::Gemm& operation);

}  // namespace agon::cpu
