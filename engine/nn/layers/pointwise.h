#pragma once

#include "engine/nn/graph/layer.h"

namespace agon {

/// Returns the layer that applies `function` to each element, for layers that consist of others (activation.cpp).
std::unique_ptr<Layer> make_pointwise(Function function);

}  // namespace agon
