#pragma once

#include <functional>
#include <string>
#include <vector>

#include "engine/distributed/world.h"
#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Modifies a model's gradients between backward and the optimizer step, for example by an all-reduce. Discriminator
/// gradients are batch means; generator gradients are sums, which the step divides by b.
using GradHook = std::function<void(BatchedModel&)>;

/// Copies samples and labels on the device. Throws Error(kUsage) if the sizes differ.
void copy(Device& device, const Batch& from, const Batch& to);
/// Returns a host copy of `x` [R, b, ...], like x.cpu().flatten(). Returns zeros in a dry run.
std::vector<float> to_host(Device& device, const Tensor& x);

/// Returns the worker IDs for the replicas of a new model: the local workers, resized to `max` entries if `max` > 0.
std::vector<int64_t> initial_workers(const World& world, int64_t max);
/// Returns `options` with an initialization stream derived from `name`, if the model has a name and an optimizer. An
/// additional generator or discriminator would otherwise duplicate the first.
ModelOptions with_distinct_init(ModelOptions options, const std::string& name);

}  // namespace agon
