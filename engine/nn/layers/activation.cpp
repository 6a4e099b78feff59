// Element-wise activations, y = f(x), and the softmax.
#include <numbers>

#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/pointwise.h"

namespace agon {
namespace {

/// Applies a function whose derivative follows from its output.
class FusableActivation final : public Layer {
 public:
  FusableActivation(Activation kind, double slope) : kind_(kind), slope_(static_cast<float>(slope)) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = is_curved() ? Curvature::kCurved : Curvature::kNone,
            .activation = std::pair{kind_, slope_},
            .in_place = true,
            .keeps_output = true,
            .discards_inputs = true};
  }

  void forward(const LayerContext& c) const override {
    copy_unless_same(c, c.x, c.y);
    c.device.run(ops::BiasActivation{.replicas = c.replicas,
                                     .rows = c.batch,
                                     .cols = c.x.row_size(),
                                     .y = c.y.block(),
                                     .epilogue = {.activation = kind_, .slope = slope_},
                                     .intra_op = c.intra_op});
  }
  void backward(const LayerContext& c) const override { scale(c, c.dy, c.dx, c.y); }
  void jvp(const LayerContext& c) const override { scale(c, c.x, c.y, c.primal->y); }
  void double_backward(const LayerContext& c) const override {
    // The curvature term is dy times the output's tangent c.y times f'' / f'. In terms of the primal output y, f'' / f'
    // is -2 y for tanh, 1 - 2 y for the sigmoid, and 1 - [y > 0] for the ELU.
    if (is_curved()) {
      const Math math = c.math();
      const View product = math.evaluate(View(c.y).sizes, c.dy * c.y);
      const Factor ratio =
          kind_ == Activation::kElu ? -1 * apply(Function::kRelu, c.primal->y, 1) : -2 * Factor(c.primal->y);
      math.assign(c.curvature[0], ratio * product);
      if (kind_ != Activation::kTanh) math.add(c.curvature[0], product);  // the constant term 1
    }
    backward(c.at_primal());
  }

  std::string to_onnx(const OnnxContext& o) const override {
    if (kind_ == Activation::kLeakyRelu || kind_ == Activation::kElu)
      return o.node(kind_ == Activation::kElu ? "Elu" : "LeakyRelu", {o.x}, {{"alpha", slope_}});
    if (kind_ == Activation::kRelu) return o.node("Relu", {o.x});
    return o.node(kind_ == Activation::kTanh ? "Tanh" : "Sigmoid", {o.x});
  }

 private:
  bool is_curved() const { return kind_ != Activation::kRelu && kind_ != Activation::kLeakyRelu; }
  static void copy_unless_same(const LayerContext& c, const Tensor& from, const Tensor& to) {
    if (from.data != to.data) c.math().assign(to, from);
  }
  /// Multiplies `from` by the activation's derivative, which follows from its output `y`, and writes the result to
  /// `to`.
  void scale(const LayerContext& c, const Tensor& from, const Tensor& to, const Tensor& y) const {
    copy_unless_same(c, from, to);
    c.multiply(to, {y.block(), kind_, slope_});
  }

  Activation kind_;
  float slope_;
};

/// Applies a function whose derivatives depend on its input.
class Pointwise final : public Layer {
 public:
  explicit Pointwise(Function f) : f_(f) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    LayerTraits traits{.curvature = Curvature::kCurved};
    if (f_ == Function::kHardsigmoid) traits.computes = Computes::kHardsigmoid;
    if (f_ == Function::kHardswish) traits.activation = {Activation::kHardswish, 0.f};
    return traits;
  }

  void forward(const LayerContext& c) const override { c.math().assign(c.y, apply(f_, c.x)); }
  void backward(const LayerContext& c) const override { c.math().assign(c.dx, apply(f_, c.x, 1) * c.dy); }
  void jvp(const LayerContext& c) const override { c.math().assign(c.y, apply(f_, c.primal->x, 1) * c.x); }
  void double_backward(const LayerContext& c) const override {
    c.math().assign(c.curvature[0], apply(f_, c.primal->x, 2) * c.x);
    c.math().assign(c.curvature[0], c.curvature[0] * c.dy);
    backward(c.at_primal());
  }

  std::string to_onnx(const OnnxContext& o) const override {
    if (f_ == Function::kHardsigmoid) return o.node("HardSigmoid", {o.x}, {{"alpha", 1.f / 6}, {"beta", 0.5f}});
    if (f_ == Function::kSqrt) return o.node("Sqrt", {o.x});
    if (f_ == Function::kRsqrt) return o.node("Reciprocal", {o.node("Sqrt", {o.x})});
    if (f_ == Function::kHardswish) return o.node("HardSwish", {o.x});
    if (f_ == Function::kSilu) return o.node("Mul", {o.x, o.node("Sigmoid", {o.x})});
    // The remaining function is GELU: x / 2 * (1 + erf(x / sqrt(2))).
    const std::string erf = o.node("Erf", {o.node("Mul", {o.x, o.floats({1 / std::numbers::sqrt2_v<float>})})});
    return o.node("Mul", {o.node("Mul", {o.x, o.floats({0.5f})}), o.node("Add", {erf, o.floats({1})})});
  }

 private:
  Function f_;
};

class Softmax final : public Layer {
 public:
  explicit Softmax(const LayerSpec& spec) : scale_(static_cast<float>(spec.number("scale", 1, 1e-6, 1e6))) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kCurved, .sums_to_one = true, .in_place = true, .keeps_output = true};
  }

  void forward(const LayerContext& c) const override {
    c.device.run(ops::Softmax{.replicas = c.replicas,
                              .rows = rows(c),
                              .cols = c.x.shape.channels,
                              .x = c.x.block(),
                              .y = c.y.block(),
                              .scale = scale_,
                              .intra_op = c.intra_op});
  }
  void backward(const LayerContext& c) const override { multiply_by_jacobian(c, c.y, c.dy, c.dx); }
  void jvp(const LayerContext& c) const override { multiply_by_jacobian(c, c.primal->y, c.x, c.y); }
  /// Differentiates dx = scale y (dy - <y, dy>) along the tangent of y.
  void double_backward(const LayerContext& c) const override {
    const Math math = c.math();
    const Tensor& y = c.primal->y;
    const Tensor& tangent = c.y;
    const auto dot = [&](const Tensor& t) {
      return math.evaluate({c.batch, y.shape.height, y.shape.width, 1}, t * c.dy);
    };
    math.assign(c.curvature[0], scale_ * Factor(tangent) * c.dy);
    math.add(c.curvature[0], -scale_ * Factor(tangent) * dot(y));
    math.add(c.curvature[0], -scale_ * Factor(y) * dot(tangent));
    backward(c.at_primal());
  }

  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("Softmax", {o.node("Mul", {o.x, o.floats({scale_})})}, {{"axis", 1}});
  }

 private:
  static int64_t rows(const LayerContext& c) { return c.batch * c.x.shape.height * c.x.shape.width; }
  void multiply_by_jacobian(const LayerContext& c, const Tensor& y, const Tensor& from, const Tensor& to) const {
    c.device.run(ops::SoftmaxGrad{.replicas = c.replicas,
                                  .rows = rows(c),
                                  .cols = y.shape.channels,
                                  .y = y.block(),
                                  .dy = from.block(),
                                  .dx = to.block(),
                                  .scale = scale_,
                                  .intra_op = c.intra_op});
  }

  float scale_;
};

template <Activation kind>
std::unique_ptr<Layer> make_fusable(const LayerSpec& spec) {
  // The backward pass derives f' from the output, which must therefore have the sign of the input.
  const bool elu = kind == Activation::kElu;
  return std::make_unique<FusableActivation>(kind,
                                             spec.number(elu ? "alpha" : "negative_slope", elu ? 1 : 0.01, 0, 1e6));
}

template <Function f>
std::unique_ptr<Layer> make_activation(const LayerSpec&) {
  return std::make_unique<Pointwise>(f);
}

LayerKind without_options(const char* name, const char* description, decltype(LayerKind::make) make,
                          const char* torch) {
  return {name, {}, description, make, {}, fmt::format("\"{}\"", name), torch};
}

const LayerRegistration activations[] = {
    LayerRegistration(without_options("relu", "Applies the rectified linear unit, max(x, 0).",
                                      make_fusable<Activation::kRelu>, "nn.ReLU()")),
    LayerRegistration(
        without_options("tanh", "Applies the hyperbolic tangent.", make_fusable<Activation::kTanh>, "nn.Tanh()")),
    LayerRegistration(without_options("sigmoid", "Applies the sigmoid, 1 / (1 + exp(-x)).",
                                      make_fusable<Activation::kSigmoid>, "nn.Sigmoid()")),
    LayerRegistration(without_options("gelu", "Applies the Gaussian error linear unit, x Phi(x).",
                                      make_activation<Function::kGelu>, "nn.GELU()")),
    LayerRegistration(without_options("silu", "Applies the SiLU, or swish, x sigmoid(x).",
                                      make_activation<Function::kSilu>, "nn.SiLU()")),
    LayerRegistration(without_options("hardsigmoid", "Applies the hard sigmoid, clamp(x / 6 + 1 / 2, 0, 1).",
                                      make_activation<Function::kHardsigmoid>, "nn.Hardsigmoid()")),
    LayerRegistration(without_options("hardswish", "Applies the hard swish, x hardsigmoid(x).",
                                      make_activation<Function::kHardswish>, "nn.Hardswish()")),
    LayerRegistration(
        {"leaky_relu",
         {"negative_slope"},
         "Applies the leaky ReLU: x if x > 0, otherwise negative_slope * x. Options: negative_slope = 0.01.",
         make_fusable<Activation::kLeakyRelu>,
         {},
         R"("leaky_relu 0.2")",
         "nn.LeakyReLU(0.2)"}),
    LayerRegistration({"elu",
                       {"alpha"},
                       "Applies the ELU: x if x > 0, otherwise alpha * (exp(x) - 1). Options: alpha = 1.",
                       make_fusable<Activation::kElu>,
                       {},
                       R"("elu")",
                       "nn.ELU()"}),
    LayerRegistration(
        {"softmax",
         {"scale"},
         "Applies the softmax over the channels of each pixel. Options: scale = 1 (multiplies the input).",
         make_layer<Softmax>,
         {},
         R"("softmax")",
         "nn.Softmax(dim=1)"})};

}  // namespace

std::unique_ptr<Layer> make_pointwise(Function function) { return std::make_unique<Pointwise>(function); }

}  // namespace agon
