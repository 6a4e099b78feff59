// Loss scaling for fp16, whose range is too narrow for gradients.
//
// A backward pass is linear in the gradient that it receives. Each layer with a matrix product therefore gets that
// gradient times a factor that brings its norm to a fixed size, and its results are divided by the factor. The device
// computes the factor from this very gradient, for each replica. So no gradient overflows, no step is skipped, and
// there is no state to save or to send. The tangents of gradient penalties are scaled in the same way.
#pragma once

#include "engine/nn/graph/node.h"

namespace agon {

/// Calls the Layer::backward() of `step`, with loss scaling if its products are in fp16.
void run_backward(const Network::Node& step, const LayerContext& c);
/// Calls Layer::jvp() in the same way.
void run_jvp(const Network::Node& step, const LayerContext& c);
/// Calls Layer::double_backward() in the same way.
void run_double_backward(const Network::Node& step, const LayerContext& c);

}  // namespace agon
