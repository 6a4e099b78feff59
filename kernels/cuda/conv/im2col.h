#pragma once

// Convolution as im2col followed by a batched cuBLAS GEMM.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues an ungrouped convolution as one strided batched cuBLAS GEMM over the patches [R, B H' W', Kh Kw Cin]. Uses
/// tensor cores for tf32, and accepts any replica stride. Applies the epilogue only for the input gradient; in the
/// other directions, the caller must apply it.
void convolve_im2col(Context& context, const ops::Convolution& op);

}  // namespace agon::cuda
