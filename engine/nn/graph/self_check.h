#pragma once

#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Runs a training step of two new replicas of `model`'s network, on noise and in fp32. Compares it between the GPU and
/// the CPU, and between a graph's replay and the eager run. Changes nothing. Does nothing on other devices, without
/// replicas, or with AGON_SELF_CHECK=0. Throws Error(kRun), naming the first layer and pass that differ, or if the
/// replicas do not fit.
void self_check(const BatchedModel& model);

/// Throws Error(kUsage) if a layer writes to device memory while it is called, instead of queuing operations.
void check_layers_queue(const std::shared_ptr<const Network>& network);

}  // namespace agon
