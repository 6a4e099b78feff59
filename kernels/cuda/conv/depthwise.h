#pragma once

// Depthwise convolution, in which every channel has a filter of its own.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues a convolution with groups = Cin = Cout and its epilogue as one launch.
void convolve_depthwise(Context& context, const ops::Convolution& op);

}  // namespace agon::cuda
