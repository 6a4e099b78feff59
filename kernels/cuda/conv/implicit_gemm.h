#pragma once

// Convolution as an implicit GEMM.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues a convolution of any shape and its epilogue as one launch of the tiled GEMM of
/// tile_gemm.cuh. Computes in fp32.
void convolve_implicit_gemm(Context& context, const ops::Convolution& op);

}  // namespace agon::cuda
