#include "engine/nn/graph/layer.h"

namespace agon {

LayerContext LayerContext::with_weights(const StridedPtr<float>& weights) const {
  LayerContext inner = *this;
  inner.parameters.front() = weights;
  inner.lasting_weights = {weights.data, folded ? WeightLifetime::kConstant : WeightLifetime::kParameter};
  inner.folded = {};
  return inner;
}

LayerContext LayerContext::at_primal() const {
  LayerContext c = *primal;
  c.dy = dy;
  c.dinputs = dinputs;
  c.dx = dx;
  c.dy_factor = dy_factor;
  c.dx_epilogue = dx_epilogue;
  return c;
}

void LayerContext::multiply(const Tensor& values, const ActivationGrad& factor) const {
  if (!factor) return;
  device.run(ops::BiasActivationGrad{.replicas = replicas,
                                     .rows = batch,
                                     .cols = values.row_size(),
                                     .dy = values.block(),
                                     .y = factor.at,
                                     .activation = factor.activation,
                                     .slope = factor.slope,
                                     .intra_op = intra_op});
}

}  // namespace agon
