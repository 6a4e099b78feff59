// The small layers of StyleGAN's generator (Karras et al. 2019): the learned constant, and truncation of the latents.
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

/// Returns a learned image for each sample. Its input only tells the batch size.
class Constant final : public Layer {
 public:
  explicit Constant(const LayerSpec& spec) {
    const Size2d size = spec.pair("size", 4);
    out_ = {size.height, size.width, spec.integer("channels")};
  }

  Shape output(const Shape&) const override { return out_; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone}; }
  std::vector<Parameter> parameters(const Shape&) const override {
    return {{.name = "const",
             .role = Parameter::Role::kShift,
             .dims = sizes(),
             .to_torch = {2, 0, 1},
             .init = Parameter::Normal()}};
  }

  void forward(const LayerContext& c) const override { c.math().assign(c.y, View(c.parameters[0], sizes())); }
  void backward(const LayerContext& c) const override {
    if (!c.gradients.empty() && c.gradients[0]) c.math().assign({c.gradients[0], sizes()}, c.dy);
    if (c.dx) zero(c, c.dx);
  }
  void jvp(const LayerContext& c) const override { zero(c, c.y); }

  std::string to_onnx(const OnnxContext& o) const override {
    const std::string batch = o.node("Shape", {o.x}, {{"end", 1}});
    const std::string shape = o.node("Concat", {batch, o.integers({1, 1, 1})}, {{"axis", 0}});
    return o.from_image(o.node("Expand", {o.prefix + "const", shape}));
  }

 private:
  std::vector<int64_t> sizes() const { return {out_.height, out_.width, out_.channels}; }
  static void zero(const LayerContext& c, const Tensor& x) {
    c.device.run(ops::Fill{c.replicas, x.size_per_replica(), x.block()});
  }

  Shape out_;
};

/// Tracks the mean of its input in training, and pulls the input towards that in evaluation.
class Truncation final : public Layer {
 public:
  explicit Truncation(const LayerSpec& spec) : psi_(static_cast<float>(spec.number("psi", 1, -1e6, 1e6))) {
    if (!spec.in.flat()) fail(ErrorCode::kUsage, "{}: expected a flat input, got {}", spec.where, spec.in.text());
  }

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .computes = Computes::kTruncation, .discards_inputs = true};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"w_avg", Parameter::Role::kBuffer, {in.channels}}};
  }

  void forward(const LayerContext& c) const override {
    const View mean(c.parameters[0], {c.x.shape.channels});
    jvp(c);  // y = slope * x
    if (!c.training) {
      c.math().add(c.y, (1 - slope(c)) * Factor(mean));
    } else if (c.is_training_step()) {
      c.math().assign(mean, (1 - kMomentum) * Factor(mean));
      c.math().add(mean, kMomentum / static_cast<float>(c.batch) * Factor(c.x));
    }
  }
  void backward(const LayerContext& c) const override { c.math().assign(c.dx, slope(c) * Factor(c.dy)); }
  void jvp(const LayerContext& c) const override { c.math().assign(c.y, slope(c) * Factor(c.x)); }

  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("Add",
                  {o.node("Mul", {o.x, o.floats({psi_})}), o.node("Mul", {o.prefix + "w_avg", o.floats({1 - psi_})})});
  }

 private:
  static constexpr float kMomentum = 0.005f;

  float slope(const LayerContext& c) const { return c.training ? 1 : psi_ * c.truncation; }

  float psi_;
};

const LayerRegistration constant_registration{
    {.name = "constant",
     .numbers = {"channels", "size"},
     .description = "Returns the same learned image for each sample, whatever the input, as StyleGAN's generator "
                    "begins. Options: channels (required), size = 4 (pixels, or [height, width]).",
     .make = make_layer<Constant>,
     .example = R"("constant 16")",
     .torch = "none; nn.Parameter(torch.randn(16, 4, 4)).expand(len(x), -1, -1, -1)"}};
const LayerRegistration truncation_registration{
    {.name = "truncation",
     .numbers = {"psi"},
     .description = "Applies the truncation trick to a flat input (Karras et al. 2019). In training, it returns the "
                    "input and tracks its mean w_avg. In evaluation, it returns w_avg + psi * (x - w_avg). Options: "
                    "psi = 1, which `agon sample --truncation` multiplies.",
     .make = make_layer<Truncation>,
     .example = R"("truncation 0.7")",
     .torch = "w_avg.lerp(x, 0.7)"}};

}  // namespace
}  // namespace agon
