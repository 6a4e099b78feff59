// The parametric ReLU (He et al. 2015): y = max(x, 0) + weight min(x, 0).
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class Prelu final : public Layer {
 public:
  explicit Prelu(const LayerSpec& spec)
      : count_(spec.integer("num_parameters", 1)), initial_(static_cast<float>(spec.number("init", 0.25))) {
    if (count_ != 1 && count_ != spec.in.channels)
      fail(ErrorCode::kUsage, "{}: \"num_parameters\" is {}, expected 1 or {}", spec.where, count_, spec.in.channels);
  }
  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone}; }
  std::vector<Parameter> parameters(const Shape&) const override {
    return {{.name = "weight", .role = Parameter::Role::kGain, .dims = {count_}, .initial = initial_}};
  }
  void forward(const LayerContext& c) const override { multiply(c, c.x, c.y); }
  void backward(const LayerContext& c) const override {
    const View negative = multiply(c, c.dy, c.dx ? c.dx : c.math().temporary_like(c.x));
    if (!c.gradients.empty()) c.math().assign({c.gradients[0], {count_}}, negative * c.x);
  }
  std::string to_onnx(const OnnxContext& o) const override {
    return o.from_image(
        o.node("PRelu", {o.image(o.x, o.in), o.node("Reshape", {o.prefix + "weight", o.integers({-1, 1, 1})})}));
  }

 private:
  /// Multiplies by the Jacobian. Returns `from` where the input is not positive, and 0 elsewhere.
  View multiply(const LayerContext& c, const View& from, const View& to) const {
    const Math math = c.math();
    math.assign(to, apply(Function::kRelu, c.primal ? c.primal->x : c.x, /*derivative=*/1) * from);
    const View negative = math.evaluate(from.sizes, from);
    math.add(negative, -1 * Factor(to));
    math.add(to, negative * View(c.parameters[0], {count_}));
    return negative;
  }

  int64_t count_;
  float initial_;
};

const LayerRegistration prelu{{"prelu",
                               {"num_parameters", "init"},
                               "Applies the leaky ReLU with a learned slope. Options: num_parameters = 1 (or the "
                               "number of channels), init = 0.25.",
                               make_layer<Prelu>,
                               {},
                               R"("prelu")",
                               "nn.PReLU()"}};

}  // namespace
}  // namespace agon
