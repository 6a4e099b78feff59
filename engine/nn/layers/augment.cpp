// Differentiable augmentation: DiffAugment (Zhao et al. 2020), and the pipeline of ADA (Karras et al. 2020). As a
// discriminator's first layer it augments both real and generated samples, and the generator's gradient flows through
// it.
//   x, y [R, B, H, W, C]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

/// Applies a random affine map to each image in training, and the identity in evaluation and calibration.
class AugmentationLayer : public Layer {
 public:
  Shape output(const Shape& in) const override {
    if (in.flat())
      fail(ErrorCode::kUsage, "{}: expected an image, got {}; put it before \"flatten\"", where_, in.text());
    return in;
  }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone, .random = true}; }
  std::string to_onnx(const OnnxContext& o) const override { return o.x; }
  void forward(const LayerContext& c) const override { run(c, Direction::kForward, c.x, c.y); }
  void backward(const LayerContext& c) const override { run(c, Direction::kBackward, c.dy, c.dx); }
  void jvp(const LayerContext& c) const override { run(c, Direction::kLinear, c.x, c.y); }

 protected:
  using Direction = ops::Augment::Direction;

  explicit AugmentationLayer(const LayerSpec& spec) : where_(spec.where) {}
  static bool is_on(const LayerContext& c) { return c.is_training_step(); }
  virtual void run(const LayerContext& c, Direction direction, const Tensor& from, const Tensor& to) const = 0;

 private:
  std::string where_;
};

class Augment final : public AugmentationLayer {
 public:
  explicit Augment(const LayerSpec& spec)
      : AugmentationLayer(spec),
        color_(static_cast<float>(spec.number("color", 1, 0, 1))),
        translation_(static_cast<float>(spec.number("translation", 0.125, 0, 1))),
        cutout_(static_cast<float>(spec.number("cutout", 0.5, 0, 1))) {}

 private:
  void run(const LayerContext& c, Direction direction, const Tensor& from, const Tensor& to) const override {
    const bool on = is_on(c);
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

  float color_;
  float translation_;
  float cutout_;
};

class AugmentPipe final : public AugmentationLayer {
 public:
  explicit AugmentPipe(const LayerSpec& spec)
      : AugmentationLayer(spec), p_(static_cast<float>(spec.number("p", {}, 0, 1))) {}

 private:
  void run(const LayerContext& c, Direction direction, const Tensor& from, const Tensor& to) const override {
    const auto [H, W, C] = c.x.shape;
    c.device.run(ops::AugmentPipe{.direction = direction,
                                  .replicas = c.replicas,
                                  .batch = c.batch,
                                  .height = H,
                                  .width = W,
                                  .channels = C,
                                  .p = is_on(c) ? p_ * c.augmentation : 0.f,
                                  .x = from.block(),
                                  .y = to.block(),
                                  .key = c.key});
  }

  float p_;
};

/// Applies ADA's pipeline with the probability in its second input. That stays on the device, so training can adapt it
/// without synchronizing with the host.
class AdaptiveAugment final : public AugmentationLayer {
 public:
  explicit AdaptiveAugment(const LayerSpec& spec) : AugmentationLayer(spec) {
    if (spec.shapes[1].size() != 1)
      fail(ErrorCode::kUsage, "{}: expected one probability for each sample as the second input, got {}", spec.where,
           spec.shapes[1].text());
  }

  void backward(const LayerContext& c) const override {
    if (c.dx) AugmentationLayer::backward(c);
    if (c.dinputs[1]) c.device.run(ops::Fill{c.replicas, c.batch, c.dinputs[1].block()});
  }

 private:
  void run(const LayerContext& c, Direction direction, const Tensor& from, const Tensor& to) const override {
    const auto [H, W, C] = c.x.shape;
    c.device.run(ops::AugmentPipe{.direction = direction,
                                  .replicas = c.replicas,
                                  .batch = c.batch,
                                  .height = H,
                                  .width = W,
                                  .channels = C,
                                  .p = is_on(c) ? c.augmentation : 0.f,
                                  .x = from.block(),
                                  .y = to.block(),
                                  .key = c.key,
                                  .color = 1.f,
                                  .cutout = 0.f,
                                  .factors = (c.primal ? c.primal->inputs : c.inputs)[1].block()});
  }
};

const LayerRegistration adaptive_augment_registration{
    {.name = "adaptive_augment",
     .description = "Applies the default pipeline of ADA (\"bgc\" in Karras et al. 2020) during training: flips, "
                    "rotations, shifts, scaling and color transformations. The second input is the probability of "
                    "each, one number for each sample, and gets the gradient 0.",
     .make = make_layer<AdaptiveAugment>,
     .list_keys = {"branches"},
     .example = R"({layer = "adaptive_augment", branches = [[], ["flatten", "linear 1", "sigmoid"]]})",
     .torch = "none; see AugmentPipe (Karras et al. 2020)",
     .inputs = 2}};
const LayerRegistration augment_registration{
    {"augment",
     {"color", "translation", "cutout"},
     "Applies differentiable augmentation (DiffAugment) to real and generated images during training. Options: "
     "color = 1 (strength, 0 to 1), translation = 0.125 and cutout = 0.5 (fractions of the image side).",
     make_layer<Augment>,
     {},
     R"({layer = "augment", cutout = 0.3})",
     "none; see DiffAugment (Zhao et al. 2020)"}};
const LayerRegistration augment_pipe_registration{
    {"augment_pipe",
     {"p"},
     "Applies the augmentation pipeline of ADA (Karras et al. 2020) to real and generated images during training: "
     "flips, rotations, shifts, scaling, color transformations and cutout. Options: p (required; the probability of "
     "each, and half that for colors), which gan.burn_in raises from 0.",
     make_layer<AugmentPipe>,
     {},
     R"({layer = "augment_pipe", p = 0.3})",
     "none; see AugmentPipe (Karras et al. 2020)"}};

}  // namespace
}  // namespace agon
