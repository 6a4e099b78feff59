#pragma once

// Convolution as im2col followed by a batched cuBLAS GEMM.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues an ungrouped convolution as one strided batched cuBLAS GEMM over the patches [R, B H' W', Kh Kw Cin]. Uses
/// tensor cores for tf32 and accepts any replica stride. Only an input gradient, which ends
/// with a kernel of agon's, applies the epilogue.
void convolve_im2col(Context& context, const ops::Convolution& op);

}  // namespace agon::cuda
