#pragma once

#include <cstdint>
#include <vector>

#include "engine/nn/batched_model.h"

namespace agon {

/// Copies replica source[r] of `from` to replica r of `to`, or leaves r unchanged if source[r] is -1. Both models must
/// have the same network. `with_optimizer_state` also copies the moments, step count and learning rate. This is a local
/// copy: nothing is sent or recorded.
void copy_replicas(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
                   bool with_optimizer_state);

}  // namespace agon
