#include "engine/nn/graph/gradient_penalty.h"

#include <algorithm>
#include <vector>

#include "engine/nn/graph/executor.h"

namespace agon {

void GradientPenalty::select_outputs(const std::vector<size_t>& outputs) {
  if (!one_) {
    one_ = Buffer<float>(model_.shared_device(), 1);
    one_.set(std::vector<float>{1.f});
  }
  for (size_t i = 0; i < model_.executor().network.outputs().size(); ++i) {
    const Tensor e = model_.output_gradient(i);
    const bool is_selected = std::ranges::count(outputs, i) > 0;
    model_.device().run(ops::Fill{.replicas = e.replicas,
                                  .count = e.size_per_replica(),
                                  .y = e.block(),
                                  .value = is_selected && e.shape.channels == 1 ? 1.f : 0.f});
    if (is_selected && e.shape.channels > 1)
      model_.math(scratch_).assign(View(e).narrow(3, 0, 1), View({one_.data(), 0}, {1}));
  }
}

// Let J be the network's Jacobian, e select the outputs, g = J^T e be the input gradient and r = d(penalty)/dg. The
// penalty's weight gradient equals that of e^T J r with r held constant. J r is a forward pass of r through the
// linearized network. The weights enter it directly, and through the inputs of the layers whose Jacobians vary.
void GradientPenalty::accumulate(const Tensor& x, const BatchedModel::Pass& pass, double weight, double target,
                                 const StridedPtr<float>& value, const std::vector<size_t>& outputs) {
  const Network& network = pass.part ? *pass.part : model_.network();
  if (!network.twice_differentiable())
    fail(ErrorCode::kUsage, "a gradient penalty needs NetworkOptions::twice_differentiable for the {}", network.name());
  const bool has_curvature = network.is_curved();
  const int64_t R = model_.replicas(), P = network.parameters();
  model_.forward(x, pass);
  if (R > 0) select_outputs(outputs);
  const Tensor g = model_.backward(Grads::kInput);
  const PassFlops& flops = model_.pass_flops();
  model_.record_compute(flops.forward + (1 + has_curvature) * flops.backward[static_cast<int>(Grads::kParams)],
                        2 + has_curvature);
  if (R == 0) return;

  scratch_.release();
  Device& device = model_.device();
  const Math math = model_.math(scratch_);
  const Executor primal = model_.executor();
  Executor linearized = primal;
  linearized.primal = &primal;
  linearized.activations = scratch_.take(primal.layout.activations);
  for (Tensor& tangent : linearized.inputs) {
    tangent = math.temporary_like(tangent);
    if (&tangent != &linearized.inputs.front()) device.run(ops::Fill{R, tangent.size_per_replica(), tangent.block()});
  }
  device.run(ops::GradientPenalty{.replicas = R,
                                  .batch = x.batch,
                                  .cols = x.row_size(),
                                  .g = g.block(),
                                  .dg = linearized.inputs.front().block(),
                                  .value = value,
                                  .weight = static_cast<float>(weight),
                                  .target = static_cast<float>(target)});
  linearized.forward();

  const StridedPtr<float> own = model_.reserve(gradients_, P, &BatchedModel::Memory::gradients);
  const ops::Axpby add_own{.replicas = R, .count = P, .x = own, .y = model_.gradients(), .intra_op = model_.intra_op()};
  select_outputs(outputs);
  const Executor::Curvatures curvatures = linearized.double_backward(math, Grads::kParams, Executor::writing_to(own));
  device.run(add_own);
  if (has_curvature) {
    select_outputs({});
    primal.backward_with(curvatures, Grads::kParams, Executor::writing_to(own));
    device.run(add_own);
  }
  if (has_curvature || pass.part) device.run(ops::Fill{R, P, own});
}

}  // namespace agon
