#include "engine/nn/graph/loss_scaling.h"

#include <algorithm>
#include <cmath>

namespace agon {
namespace {

bool needs_loss_scale(const Network::Node& step, const LayerContext& c) {
  return c.precision == Precision::kFp16 && (step.traits.geometry || step.traits.has_products);
}

/// Holds a factor [R, 1] that gives the elements of some tensors a root mean square of 1, and its inverse. For more
/// than 2^20 elements, it gives them the norm kMaxNorm.
struct LossScale {
  /// Bounds every element, and leaves a factor of 64 to layers that multiply a gradient before their product. Of 2^30
  /// equal elements, each is still 512 times the smallest normal number of fp16.
  static constexpr float kMaxNorm = 1024;

  LossScale(const Math& math, const std::vector<Tensor>& tensors) {
    constexpr float kTiny = 1e-30f;  // outweighs the squares that underflow
    const View squares = math.temporary({1});
    math.device.run(ops::Fill{math.replicas, 1, squares.data, kTiny});
    int64_t count = 0;
    for (const Tensor& x : tensors) {
      math.add(squares, Factor(x) * x);
      count += x.size_per_replica();
    }
    factor =
        math.evaluate({1}, std::min(kMaxNorm, std::sqrt(static_cast<float>(count))) * apply(Function::kRsqrt, squares));
    inverse = math.evaluate({1}, apply(Function::kReciprocal, factor));
  }

  View factor;
  View inverse;
};

Tensor scaled_copy(const Math& math, const Tensor& x, const View& factor) {
  const Tensor copy = math.temporary_like(x);
  math.assign(copy, Factor(x) * factor);
  return copy;
}

/// Multiplies `x`, unless it is null, by `inverse`, and then applies the `epilogue` that the layer has left out.
void unscale(const LayerContext& c, const Tensor& x, const View& inverse, const Epilogue& epilogue = {}) {
  if (!x) return;
  c.math().assign(x, Factor(x) * inverse);
  if (epilogue)
    c.device.run(ops::BiasActivation{c.replicas, c.batch * x.shape.height * x.shape.width, x.shape.channels, x.block(),
                                     epilogue, c.intra_op});
}

/// Scales the tangents of `c`, in copies because other layers read them too.
LossScale scale_tangents(LayerContext& c) {
  LossScale scale(c.math(), c.inputs);
  for (Tensor& x : c.inputs) x = scaled_copy(c.math(), x, scale.factor);
  c.x = c.inputs.front();
  return scale;
}

/// Runs the backward `pass` of a layer on a scaled dy. `tangents` is the scale that its tangents have, if any.
void run_on_scaled_dy(const Network::Node& step, LayerContext c, void (Layer::*pass)(const LayerContext&) const,
                      const LossScale* tangents = nullptr) {
  const Math math = c.math();
  const LossScale scale(math, {c.dy});
  if (step.has_residual) {  // The residual's gradient is dy, as the layer would leave it.
    c.multiply(c.dy, std::exchange(c.dy_factor, {}));
    c.dy = scaled_copy(math, c.dy, scale.factor);
  } else {
    math.assign(c.dy, Factor(c.dy) * scale.factor);
  }
  const Epilogue dx_epilogue = std::exchange(c.dx_epilogue, {});
  (*step.layer.*pass)(c);
  for (size_t i = 0; i < c.dinputs.size(); ++i)
    unscale(c, c.dinputs[i], scale.inverse, i == 0 ? dx_epilogue : Epilogue());
  // The other results are linear in the tangents too.
  const View inverse = tangents ? math.evaluate({1}, scale.inverse * tangents->inverse) : scale.inverse;
  for (const Tensor& curvature : c.curvature) unscale(c, curvature, inverse);
  for (size_t i = 0; i < c.gradients.size(); ++i)
    if (const View gradient(c.gradients[i], {step.parameters[i].size()}); gradient.data)
      math.assign(gradient, gradient * inverse);
}

}  // namespace

void run_backward(const Network::Node& step, const LayerContext& c) {
  if (!needs_loss_scale(step, c)) return step.layer->backward(c);
  run_on_scaled_dy(step, c, &Layer::backward);
}

void run_jvp(const Network::Node& step, const LayerContext& c) {
  if (!needs_loss_scale(step, c)) return step.layer->jvp(c);
  LayerContext scaled = c;
  scaled.epilogue = {};
  const LossScale scale = scale_tangents(scaled);
  step.layer->jvp(scaled);
  unscale(c, c.y, scale.inverse, c.epilogue);
}

void run_double_backward(const Network::Node& step, const LayerContext& c) {
  if (!needs_loss_scale(step, c)) return step.layer->double_backward(c);
  const bool is_curved = step.traits.curvature == Curvature::kCurved;
  if (!is_curved && c.gradients.empty())
    return run_on_scaled_dy(step, c, &Layer::double_backward);  // No tangent is read.
  LayerContext scaled = c;
  const LossScale scale = scale_tangents(scaled);
  if (is_curved && step.traits.keeps_output) scaled.y = scaled_copy(c.math(), c.y, scale.factor);
  run_on_scaled_dy(step, scaled, &Layer::double_backward, &scale);
}

}  // namespace agon
