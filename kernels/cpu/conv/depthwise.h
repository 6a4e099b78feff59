#pragma once

// Depthwise convolution, in which every channel has a filter of its own.

#include "kernels/cpu/stream.h"
#include "kernels/ops.h"

namespace agon::cpu {

/// Queues a convolution with groups = Cin = Cout, in any direction. Is defined only with AGON_TILES.
void enqueue_depthwise(Stream& stream, const ops::Convolution& operation);

}  // namespace agon::cpu
