// Differentiable augmentation (DiffAugment, Zhao et al. 2020). As a discriminator's first layer it augments both real
// and generated samples, and the generator's gradient flows through it.
//   x, y [R, B, H, W, C]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class Augment final : public Layer {
 public:
  explicit Augment(const LayerSpec& spec)
      : color_(static_cast<float>(spec.number("color", 1, 0, 1))),
        translation_(static_cast<float>(spec.number("translation", 0.125, 0, 1))),
        cutout_(static_cast<float>(spec.number("cutout", 0.5, 0, 1))),
        where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (in.flat())
      fail(ErrorCode::kUsage, "{}: expected an image, got {}; put it before \"flatten\"", where_, in.text());
    return in;
  }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone, .random = true}; }
  std::string to_onnx(const OnnxContext& o) const override { return o.x; }
  void forward(const LayerContext& c) const override { run(c, ops::Augment::Direction::kForward, c.x, c.y); }
  void backward(const LayerContext& c) const override { run(c, ops::Augment::Direction::kBackward, c.dy, c.dx); }
  void jvp(const LayerContext& c) const override { run(c, ops::Augment::Direction::kLinear, c.x, c.y); }

 private:
  void run(const LayerContext& c, ops::Augment::Direction direction, const Tensor& from, const Tensor& to) const {
    const bool on = c.training && c.calibration_momentum == 0;  // identity in evaluation and calibration
    c.device.run(ops::Augment{.direction = direction,
                              .replicas = c.replicas,
                              .batch = c.batch,
                              .height = c.x.shape.height,
                              .width = c.x.shape.width,
                              .channels = from.shape.channels,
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

const LayerRegistration augment_registration{
    {"augment",
     {"color", "translation", "cutout"},
     "Applies differentiable augmentation (DiffAugment) to real and generated images during training. Options: "
     "color = 1 (strength, 0 to 1), translation = 0.125 and cutout = 0.5 (fractions of the image side).",
     make_layer<Augment>,
     {},
     R"({layer = "augment", cutout = 0.3})",
     "none; see DiffAugment (Zhao et al. 2020)"}};

}  // namespace
}  // namespace agon
