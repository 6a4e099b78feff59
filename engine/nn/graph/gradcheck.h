// Checks for layers of one's own.
#pragma once

#include "engine/nn/graph/network.h"

namespace agon {

/// Compares the gradients of a small `network` on `device` with finite differences, like torch.autograd.gradcheck. It
/// takes two replicas, three standard normal samples, and up to 32 elements of each input and parameter. Throws
/// Error(kUsage), naming the element, if a gradient's error exceeds float32 rounding by more than `tolerance` times the
/// largest gradient in its tensor.
void gradcheck(const std::shared_ptr<Device>& device, const std::shared_ptr<const Network>& network,
               double tolerance = 0.01);

}  // namespace agon
