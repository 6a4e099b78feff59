#pragma once

#include "kernels/cpu/conv/tile_conv.h"

namespace agon::cpu {

/// How many images at a time winograd_convolution() takes of a shape; 0 if it does not take it, or the plain sum is
/// faster.
int64_t winograd_images(const ConvShape& shape);

/// tile_convolution() for such shapes. The weight gradient can be added to what w holds already.
void winograd_convolution(const ConvShape& shape, Columns columns, float* x, float* w, float* y, bool accumulate,
                          const Finish& finish);

}  // namespace agon::cpu
