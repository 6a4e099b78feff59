#include "engine/nn/gradient_penalty.h"

#include <vector>

namespace agon {

Tensor GradientPenalty::select_first_output() {
  const Tensor e = model_.output_gradient();
  model_.device().run(ops::Fill{.replicas = e.replicas, .count = e.size_per_replica(), .y = e.block()});
  model_.device().run(ops::Axpby{.replicas = e.replicas,
                                 .count = 1,
                                 .x = {one_.data(), 0},
                                 .y = e.block(),
                                 .a = 0.f,
                                 .rows = e.batch,
                                 .y_step = e.row_size()});
  return e;
}

// Let J be the network's Jacobian, e select the first output, g = J^T e be the input gradient and r = d(penalty)/dg.
// The penalty's weight gradient equals that of e^T J r with r held constant. J r is a forward pass of r through the
// linearized network, whose backward pass is the ordinary one.
void GradientPenalty::accumulate(const Tensor& x, const BatchedModel::Pass& pass, double weight, double target,
                                 const StridedPtr<float>& value) {
  using Memory = BatchedModel::Memory;
  const int64_t R = model_.replicas(), P = model_.network().parameters();
  model_.forward(x, pass);
  if (R > 0) {
    model_.reserve(tangents_, x.size_per_replica() + model_.executor().layout.activations, &Memory::activations);
    model_.reserve(gradients_, P, &Memory::gradients);
    if (!one_) {
      one_ = Buffer<float>(model_.shared_device(), 1);
      one_.set(std::vector<float>{1.f});
    }
    select_first_output();
  }
  const Tensor g = model_.backward(Grads::kInput);
  const PassFlops& flops = model_.pass_flops();
  model_.record_compute(flops.forward + flops.backward[static_cast<int>(Grads::kParams)], 2);
  if (R == 0) return;

  const StridedPtr<float> tangents = model_.active_rows(tangents_);
  const Tensor r{tangents.data, R, x.batch, model_.network().input(), tangents.stride};
  model_.device().run(ops::GradientPenalty{.replicas = R,
                                           .batch = x.batch,
                                           .cols = x.row_size(),
                                           .g = g.block(),
                                           .dg = r.block(),
                                           .value = value,
                                           .weight = static_cast<float>(weight),
                                           .target = static_cast<float>(target)});
  const Executor primal = model_.executor();
  Executor linearized = primal;
  linearized.primal = &primal;
  linearized.common.x = r;
  linearized.activations = {tangents.data + x.size_per_replica(), tangents.stride};
  linearized.forward();

  const StridedPtr<float> own = model_.active_rows(gradients_), total = model_.gradients();
  linearized.backward(select_first_output(), Grads::kParams, [&](const Network::Node& node, LayerContext& c) {
    c.gradients = node.gradient_views(own, {0, P});
    for (size_t p = 0; p < node.parameters.size(); ++p)
      if (node.parameters[p].is_additive()) c.gradients[p] = {};
    node.layer->backward(c);
  });
  model_.device().run(ops::Axpby{.replicas = R, .count = P, .x = own, .y = total, .split = model_.split()});
}

}  // namespace agon
