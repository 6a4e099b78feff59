#pragma once

// Convolution as an implicit GEMM.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues a convolution of any shape, including its epilogue, with the tiled GEMM of tile_gemm.cuh. Takes one launch,
/// or two with split-K. Accumulates in fp32, with fp32 or bf16-rounded operands.
void convolve_implicit_gemm(Context& context, const ops::Convolution& op);

}  // namespace agon::cuda
