#pragma once

// Winograd convolution in fp32, for strides 1 and 2.

#include "kernels/cpu/conv/tile_conv.h"

namespace agon::cpu {

/// Returns the number of images to pass to winograd_convolution() at a time, or 0 if it does not support the shape or
/// direct convolution is faster.
int64_t winograd_images(const ConvShape& shape);

/// Computes tile_convolution() with Winograd's method. With `accumulate`, the weight gradient is added to w.
void winograd_convolution(const ConvShape& shape, Columns columns, float* x, float* w, float* y, bool accumulate,
                          const ReplicaEpilogue& epilogue);

}  // namespace agon::cpu
