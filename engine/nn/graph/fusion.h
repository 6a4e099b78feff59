// The pass over a network's static graph that fuses layers.
#pragma once

#include "engine/nn/graph/network.h"
#include "engine/nn/graph/node.h"

namespace agon {

/// Returns how many layers and outputs use each of Network::values().
std::vector<int> count_readers(const Network& network);

/// Computes Network::steps(). If `fuses` is true, each of these sequences becomes one step, provided that no other
/// layer reads its intermediate values:
///   a linear layer or a convolution, a sum with another value, and an activation
///   batch norm and an activation
///   one or two blurs (average pooling of 2 x 2 pixels with a stride of 1), and a constant scale
///   a frozen squeeze-and-excitation block
///   with `folds`, which is for inference, a linear layer or a convolution, and batch norm
std::vector<Network::Node> fuse_layers(const Network& network, bool fuses, bool folds = false);

}  // namespace agon
