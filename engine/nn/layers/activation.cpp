// Element-wise activations, y = f(x). One that follows a dense or convolution layer is fused into that layer.
#include "engine/nn/layer.h"

namespace agon {
namespace {

class ActivationLayer final : public Layer {
 public:
  ActivationLayer(Activation kind, float slope) : kind_(kind), slope_(slope) {}

  Shape output(const Shape& in) const override { return in; }
  std::optional<std::pair<Activation, float>> activation() const override { return std::pair{kind_, slope_}; }
  bool in_place() const override { return true; }
  bool keeps_output() const override { return true; }
  bool piecewise_linear() const override { return agon::piecewise_linear(kind_); }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string&, const Shape&) const override {
    switch (kind_) {
      case Activation::kLeakyRelu:
        return graph.node("LeakyRelu", {x}, {{"alpha", slope_}});
      case Activation::kElu:
        return graph.node("Elu", {x}, {{"alpha", slope_}});
      default:
        return graph.node(kind_ == Activation::kRelu ? "Relu" : kind_ == Activation::kTanh ? "Tanh" : "Sigmoid", {x});
    }
  }

  void forward(const LayerContext& c) const override {
    copy_unless_same(c, c.x, c.y);
    if (c.primal) return multiply_by_derivative(c, c.y, kind_, slope_);
    c.device.run(ops::BiasActivation{.replicas = c.replicas,
                                     .rows = c.batch,
                                     .cols = c.x.row_size(),
                                     .y = c.y.block(),
                                     .epilogue = {.activation = kind_, .slope = slope_},
                                     .split = c.split});
  }
  void backward(const LayerContext& c) const override {
    if (!c.dx) return;
    copy_unless_same(c, c.dy, c.dx);
    c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                         .rows = c.batch,
                                         .cols = c.x.row_size(),
                                         .dy = c.dx.block(),
                                         .y = c.y.block(),
                                         .activation = kind_,
                                         .slope = slope_,
                                         .split = c.split});
  }

 private:
  static void copy_unless_same(const LayerContext& c, const Tensor& from, const Tensor& to) {
    if (from.data == to.data) return;
    c.device.run(ops::Axpby{.replicas = c.replicas,
                            .count = c.batch * from.row_size(),
                            .x = from.block(),
                            .y = to.block(),
                            .a = 0.f,
                            .b = 1.f,
                            .split = c.split});
  }

  Activation kind_;
  float slope_;
};

template <Activation kind>
std::unique_ptr<Layer> make(const LayerSpec& spec) {
  constexpr float kSlope = kind == Activation::kElu ? 1.0f : 0.2f;
  const double slope = spec.number("slope", kSlope);
  // The backward pass derives f' from the output, which must therefore have the sign of the input.
  if (!(slope >= 0 && slope < 1e6))
    fail(ErrorCode::kUsage, "{}: \"slope\" is {}, expected 0 or more", spec.where, slope);
  return std::make_unique<ActivationLayer>(kind, static_cast<float>(slope));
}

const LayerRegistration relu{{"relu",
                              {},
                              "Applies the rectified linear unit, max(x, 0).",
                              make<Activation::kRelu>,
                              {},
                              R"("relu")",
                              "nn.ReLU()"}};
const LayerRegistration leaky{{"leaky_relu",
                               {"slope"},
                               "Applies the leaky ReLU: x if x > 0, otherwise slope * x. Options: slope = 0.2.",
                               make<Activation::kLeakyRelu>,
                               {},
                               R"("leaky_relu 0.2")",
                               "nn.LeakyReLU(0.2)"}};
const LayerRegistration tanh{
    {"tanh", {}, "Applies the hyperbolic tangent.", make<Activation::kTanh>, {}, R"("tanh")", "nn.Tanh()"}};
const LayerRegistration sigmoid{{"sigmoid",
                                 {},
                                 "Applies the sigmoid, 1 / (1 + exp(-x)).",
                                 make<Activation::kSigmoid>,
                                 {},
                                 R"("sigmoid")",
                                 "nn.Sigmoid()"}};
const LayerRegistration elu{{"elu",
                             {"slope"},
                             "Applies the ELU: x if x > 0, otherwise slope * (exp(x) - 1). Options: slope = 1.",
                             make<Activation::kElu>,
                             {},
                             R"("elu")",
                             "nn.ELU()"}};

}  // namespace
}  // namespace agon
