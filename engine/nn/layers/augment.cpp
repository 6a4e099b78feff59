// Differentiable augmentation (DiffAugment, Zhao et al. 2020). As a discriminator's first layer it augments both real
// and generated samples, and the generator's gradient flows through it.
//   x, y [R, B, H, W, C]
#include "engine/nn/layer.h"

namespace agon {
namespace {

using Direction = ops::Augment::Direction;

class Augment final : public Layer {
 public:
  explicit Augment(const LayerSpec& spec)
      : color_(fraction(spec, "color", 1)),
        translation_(fraction(spec, "translation", 0.125)),
        cutout_(fraction(spec, "cutout", 0.5)),
        where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (in.flat())
      fail(ErrorCode::kUsage, "{}: expected an image, got {}; put it before \"flatten\"", where_, in.text());
    return in;
  }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph&, const std::string& x, const std::string&, const Shape&) const override { return x; }
  void forward(const LayerContext& c) const override {
    run(c, c.primal ? Direction::kLinear : Direction::kForward, c.x, c.y);
  }
  void backward(const LayerContext& c) const override {
    if (c.dx) run(c, Direction::kBackward, c.dy, c.dx);
  }

 private:
  static float fraction(const LayerSpec& spec, const char* key, double fallback) {
    const double value = spec.number(key, fallback);
    if (!(value >= 0 && value <= 1))
      fail(ErrorCode::kUsage, "{}: \"{}\" is {}, expected 0 to 1", spec.where, key, value);
    return static_cast<float>(value);
  }
  void run(const LayerContext& c, Direction direction, const Tensor& from, const Tensor& to) const {
    const bool on = c.training && c.calibration_momentum == 0;  // identity in evaluation and calibration
    c.device.run(ops::Augment{.direction = direction,
                              .replicas = c.replicas,
                              .batch = c.batch,
                              .height = c.x.shape.height,
                              .width = c.x.shape.width,
                              .channels = c.x.shape.channels,
                              .color = on ? color_ : 0.f,
                              .translation = on ? translation_ : 0.f,
                              .cutout = on ? cutout_ : 0.f,
                              .x = from.block(),
                              .y = to.block(),
                              .key = c.key});
  }

  float color_, translation_, cutout_;
  std::string where_;
};

const LayerRegistration registration{
    {"augment",
     {"color", "translation", "cutout"},
     "Applies differentiable augmentation (DiffAugment) to real and generated images during training. Options: color = "
     "1 "
     "(strength, 0 to 1), translation = 0.125 and cutout = 0.5 (fractions of the image side).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<Augment>(spec); },
     {},
     R"({layer = "augment", cutout = 0.3})",
     "none; see DiffAugment (Zhao et al. 2020)"}};

}  // namespace
}  // namespace agon
