#pragma once

#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Compares a training step of a new model like `model`, on four samples of noise in fp32, between its GPU and the CPU.
/// Changes nothing. Does nothing on other devices, without replicas, or with AGON_SELF_CHECK=0.
/// Throws Error(kRun), naming the first layer and pass that differ.
void self_check(const BatchedModel& model);

}  // namespace agon
