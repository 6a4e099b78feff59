#pragma once

#include <memory>
#include <string>
#include <vector>

#include "engine/nn/graph/network.h"

namespace agon {

/// Returns the network `name`, which applies the `parts` in order. Its parameters, and its buffers, are those of the
/// parts one after the other. A layer NAME of part k is called partk_NAME. Throws Error(kUsage) unless each part has
/// one output, which is the only input of the next.
std::shared_ptr<const Network> chain(const std::string& name, const std::vector<std::shared_ptr<const Network>>& parts);

}  // namespace agon
