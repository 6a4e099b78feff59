#pragma once

// Convolution as im2col followed by a GEMM.

#include "kernels/cpu/conv/dnnl_conv.h"

namespace agon::cpu {

/// Computes any convolution as a GEMM over its im2col patches [B H' W', Kh Kw Cin]. The direction selects which operand
/// is overwritten. bf16 is emulated in fp32 on rounded operands.
///   x [B, H, W, Cin], w [Kh, Kw, Cin, Cout], y [B, H', W', Cout]
void im2col_convolution(const ConvShape& shape, float* x, float* w, float* y);

}  // namespace agon::cpu
