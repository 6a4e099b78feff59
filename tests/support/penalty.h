#pragma once

#include "engine/autograd/losses.h"
#include "engine/autograd/tape.h"

namespace agon {

/// Adds the weight gradients of  weight / 2 * mean((|dD(x)/dx| - target)^2)  to model.gradients(), where D is the first
/// channel of the first output. Returns the penalty of each replica.
inline std::vector<float> add_gradient_penalty(BatchedModel& model, const Tensor& x, double weight, double target,
                                               int64_t groups = 1, const Labels& labels = {}) {
  const Model D(model, {.seed = 1});
  Tape& tape = *D.impl().tape;
  std::vector inputs{tape.borrow(x)};
  if (const auto* node = model.network().find([](const Network::Node& one) { return one.traits.classes > 0; }))
    inputs.push_back(tape.borrow(labels, x.batch, node->traits.classes));
  const Value logits = D.outputs(inputs, {.groups = groups}).front().narrow(Dim::kChannels, 0, 1);
  const Value penalty = weight / 2 * gradient_penalty(logits, inputs[0], target);
  D.impl().has_gradients = true;
  if (model.network().parameters() > 0) D.backward(penalty);
  return penalty.to_host();
}

}  // namespace agon
