// The noise input of StyleGAN (Karras et al. 2019): y = x + gain (strength noise + bias).
//   x, y [R, B, H, W, C]   noise [R, B, H, W, 1] in training, and the buffer [R, H, W] in evaluation
#include "engine/nn/layers/noise.h"

#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/biased_layer.h"

namespace agon {
namespace {

class Noise final : public Layer {
 public:
  explicit Noise(const NoiseOptions& options) : options_(options) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone,
            .random = options_.noise,
            .in_place = true,
            .discards_inputs = true,
            .fuses = Fuses::kEpilogue};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list;
    if (options_.noise) {
      list.push_back({"noise_strength", Parameter::Role::kShift, {}});
      list.push_back({.name = "noise_const",
                      .role = Parameter::Role::kBuffer,
                      .dims = {in.height, in.width},
                      .init = Parameter::Normal()});
    }
    if (options_.bias) list.push_back({"bias", Parameter::Role::kShift, {in.channels}});
    return list;
  }

  void forward(const LayerContext& c) const override {
    const Math math = c.math();
    Epilogue epilogue = c.epilogue;
    if (options_.bias) epilogue.bias = math.evaluate({c.x.shape.channels}, gain(bias(c, c.parameters))).data;
    if (options_.noise && c.y.data != c.x.data && !epilogue.residual) {
      // Write the noise first, and let the epilogue add x as its residual. That saves copying x.
      math.assign(c.y, scaled_noise(c));
      epilogue.residual = c.x.block();
    } else {
      copy(c, c.x, c.y);
      if (options_.noise) math.add(c.y, scaled_noise(c));
    }
    finish(c, c.y, epilogue);
  }

  void backward(const LayerContext& c) const override {
    const bool trains_bias = options_.bias && !c.gradients.empty() && c.gradients.back();
    const bool trains_strength = options_.noise && !c.gradients.empty() && c.gradients.front();
    bias_activation_backward(c, trains_bias ? c.gradients.back() : StridedPtr<float>{});
    if (trains_bias) c.math().assign(bias(c, c.gradients), gain(bias(c, c.gradients)));
    if (trains_strength) {
      // Sum over the channels of each pixel first, because a single large sum could not use several threads.
      const View sums = c.math().evaluate({c.batch, c.x.shape.height, c.x.shape.width, 1}, c.dy);
      c.math().assign({c.gradients.front(), {1}}, gain(sums) * noise(c));
    }
    if (!c.dx) return;
    copy(c, c.dy, c.dx);
    finish(c, c.dx, c.dx_epilogue);
  }

  void jvp(const LayerContext& c) const override {
    copy(c, c.x, c.y);
    finish(c, c.y, c.epilogue);
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const auto plus = [&](const std::string& x, const std::string& term) {
      return o.node("Add", {x, o.node("Mul", {term, o.floats({options_.gain})})});
    };
    std::string y = o.image(o.x, o.in);
    if (options_.noise) y = plus(y, o.node("Mul", {o.prefix + "noise_const", o.prefix + "noise_strength"}));
    if (options_.bias) y = plus(y, o.node("Reshape", {o.prefix + "bias", o.integers({-1, 1, 1})}));
    return o.from_image(y);
  }

 private:
  static int64_t pixels(const LayerContext& c) { return c.batch * c.x.shape.height * c.x.shape.width; }
  static View bias(const LayerContext& c, const std::vector<StridedPtr<float>>& parameters) {
    return {parameters.back(), {c.x.shape.channels}};
  }
  static void copy(const LayerContext& c, const Tensor& from, const Tensor& to) {
    if (from.data != to.data) c.math().assign(to, from);
  }
  static void finish(const LayerContext& c, const Tensor& y, const Epilogue& epilogue) {
    if (epilogue)
      c.device.run(ops::BiasActivation{.replicas = c.replicas,
                                       .rows = pixels(c),
                                       .cols = y.shape.channels,
                                       .y = y.block(),
                                       .epilogue = epilogue,
                                       .intra_op = c.intra_op});
  }
  Factor gain(const View& values) const { return options_.gain * Factor(values); }

  /// Returns the noise: random in training, and the fixed buffer otherwise. The backward pass draws the same numbers
  /// again, from the same key.
  static View noise(const LayerContext& c) {
    const auto [H, W, C] = c.x.shape;
    if (!c.is_training_step()) return {c.parameters[1], {1, H, W, 1}};
    const View drawn = c.math().temporary({c.batch, H, W, 1});
    c.device.run(ops::RandomFill{.replicas = c.replicas, .count = pixels(c), .y = drawn.data, .key = c.key});
    return drawn;
  }
  View scaled_noise(const LayerContext& c) const {
    const View values = noise(c);
    return c.math().evaluate(values.sizes, gain(values) * View(c.parameters[0], {1}));
  }

  NoiseOptions options_;
};

const LayerRegistration noise_registration{
    {.name = "noise",
     .description = "Adds one normal number to all channels of each pixel, times a learned strength that starts at 0 "
                    "(Karras et al. 2019). In evaluation, the numbers are a fixed buffer.",
     .make = [](const LayerSpec&) { return make_noise({}); },
     .example = R"("noise")",
     .torch = "none; x + strength * torch.randn_like(x[:, :1])"}};

}  // namespace

std::unique_ptr<Layer> make_noise(const NoiseOptions& options) { return std::make_unique<Noise>(options); }

}  // namespace agon
