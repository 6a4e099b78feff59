#pragma once

#include "engine/nn/graph/layer.h"

namespace agon {

/// Implements the second-order rule of a layer that is linear in each of its two inputs. Its backward() must leave dy
/// unchanged.
class BilinearLayer : public Layer {
 public:
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kCurved}; }
  void forward(const LayerContext& c) const override { product(c, c.inputs[0], c.inputs[1], false); }
  void jvp(const LayerContext& c) const override {
    product(c, c.inputs[0], c.primal->inputs[1], false);
    product(c, c.primal->inputs[0], c.inputs[1], true);
  }
  void double_backward(const LayerContext& c) const override {
    // By the product rule, the backward pass at the tangents gives the gradients of the primal inputs.
    LayerContext at_tangents = c;
    at_tangents.dinputs = c.curvature;
    backward(at_tangents);
    backward(c.at_primal());
  }

 protected:
  /// Queues the product of `a` and `b`, which overwrites c.y or, with `accumulate`, is added to it.
  virtual void product(const LayerContext& c, const Tensor& a, const Tensor& b, bool accumulate) const = 0;
};

}  // namespace agon
