#pragma once

// Convolution as an implicit GEMM.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues a convolution of any shape, its epilogue and `grad` (see fusion.h) as one launch of the tiled GEMM of
/// tile_gemm.cuh. Computes in fp32.
void convolve_implicit_gemm(Context& context, const ops::Convolution& op, const ops::BiasActivationGrad& grad);

}  // namespace agon::cuda
