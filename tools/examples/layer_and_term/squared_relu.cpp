// A complete layer: the squared ReLU, y = max(x, 0)^2 (So et al. 2021).
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class SquaredRelu final : public Layer {
 public:
  Shape output(const Shape& in) const override { return in; }
  void forward(const LayerContext& c) const override { c.math().assign(c.y, apply(Function::kRelu, c.x) * c.x); }
  void backward(const LayerContext& c) const override { c.math().assign(c.dx, derivative(c.x) * c.dy); }

  // Optional: the second-order rule, for gradient penalties. Here c.x is a tangent, and c.primal->x the input.
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kCurved}; }
  void jvp(const LayerContext& c) const override { c.math().assign(c.y, derivative(c.primal->x) * c.x); }
  void double_backward(const LayerContext& c) const override {
    c.math().assign(c.curvature[0], 2 * apply(Function::kRelu, c.primal->x, /*derivative=*/1) * c.x);
    c.math().assign(c.curvature[0], c.curvature[0] * c.dy);
    backward(c.at_primal());
  }

  // Optional: the export.
  std::string to_onnx(const OnnxContext& o) const override { return o.node("Mul", {o.node("Relu", {o.x}), o.x}); }

 private:
  static Factor derivative(const Tensor& x) { return 2 * apply(Function::kRelu, x); }
};

const LayerRegistration registration{
    {.name = "squared_relu",
     .description = "Applies the squared ReLU, max(x, 0)^2.",
     .make = [](const LayerSpec&) -> std::unique_ptr<Layer> { return std::make_unique<SquaredRelu>(); },
     .example = R"("squared_relu")",
     .torch = "F.relu(x).square()"}};

}  // namespace
}  // namespace agon
