#pragma once

#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Tests the GPU's kernels on the network of `model`, without changing the model. Runs one fp32 training step of two
/// new replicas on noise, and compares the GPU with the CPU, and a CUDA graph's replay with the eager run. Does nothing
/// on other devices, without replicas, or with AGON_SELF_CHECK=0. Throws Error(kRun), naming the first layer and pass
/// that differ, or if the two replicas do not fit into memory.
void self_check(const BatchedModel& model);

/// Throws Error(kUsage) if a layer writes to device memory while it is called, instead of queuing operations.
void check_layers_queue(const std::shared_ptr<const Network>& network);

}  // namespace agon
