// Flatten, reshape, crop, pixel shuffle and multiplication by a number.
// Flat features are in PyTorch's order (channel, row, column), images in memory are channels last; where the two orders
// differ the samples are transposed, so that exported weights work unchanged in PyTorch.
#include "engine/nn/layers/rearrangement.h"

namespace agon {
namespace {

/// Converts an image to a vector or back.
class Reshape final : public Layer {
 public:
  Reshape(const Shape& image, bool flattens) : image_(image), flattens_(flattens) {}

  Shape output(const Shape&) const override { return flattens_ ? Shape{1, 1, image_.size()} : image_; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone,
            .rearranges = true,
            .view = image_.channels == 1 || image_.flat(),
            .discards_inputs = true};
  }
  void forward(const LayerContext& c) const override { transpose(c, c.x, c.y, flattens_); }
  void backward(const LayerContext& c) const override { transpose(c, c.dy, c.dx, !flattens_); }
  std::string to_onnx(const OnnxContext& o) const override {
    if (o.out.flat()) return o.node("Flatten", {o.x});
    return o.node("Reshape", {o.x, o.integers({-1, image_.channels, image_.height, image_.width})});
  }

 private:
  void transpose(const LayerContext& c, const Tensor& from, const Tensor& to, bool from_image) const {
    const int64_t pixels = image_.height * image_.width;
    const int64_t rows = from_image ? pixels : image_.channels;
    c.device.run(ops::Transpose{.replicas = c.replicas,
                                .batch = c.batch,
                                .rows = rows,
                                .cols = image_.size() / rows,
                                .x = from.block(),
                                .y = to.block(),
                                .intra_op = c.intra_op});
  }

  Shape image_;
  bool flattens_;
};

std::unique_ptr<Layer> make_reshape(const LayerSpec& spec) {
  const Shape shape{spec.integer("height"), spec.integer("width"), spec.integer("channels")};
  if (!spec.in.flat())
    fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; put \"flatten\" before it", spec.where, spec.in.text());
  // Check the pixels first, so that the product cannot overflow.
  if (shape.height * shape.width > spec.in.size() || shape.size() != spec.in.size())
    fail(ErrorCode::kUsage, "{}: cannot reshape {} to {}", spec.where, spec.in.text(), shape.text());
  return std::make_unique<Reshape>(shape, /*flattens=*/false);
}

std::unique_ptr<Layer> make_crop(const LayerSpec& spec) {
  const Shape& in = spec.in;
  const Shape out{spec.integer("height"), spec.integer("width"), in.channels};
  if (in.height < out.height || in.width < out.width)
    fail(ErrorCode::kUsage, "{}: expected an image of at least {}x{}, got {}", spec.where, out.height, out.width,
         in.text());
  const auto to_onnx = [](const OnnxContext& o, const std::string& x) {
    return o.node("Slice", {x, o.integers({0, 0}), o.integers({o.out.height, o.out.width}), o.integers({2, 3})});
  };
  return std::make_unique<Rearrangement>(
      Rearrangement({{in.height, out.height}, {in.width, out.width}, {in.channels}}, {0, 1, 2, 3}, out, to_onnx));
}

std::unique_ptr<Layer> make_pixel_shuffle(const LayerSpec& spec) {
  const int64_t r = spec.integer("upscale_factor");
  const int64_t channels = spec.in.channels / (r * r);
  if (spec.in.channels % (r * r) != 0)
    fail(ErrorCode::kUsage, "{}: expected a multiple of {} channels, got {}", spec.where, r * r, spec.in.text());
  const auto to_onnx = [r](const OnnxContext& o, const std::string& x) {
    return o.node("DepthToSpace", {x}, {{"blocksize", r}, {"mode", "CRD"}});
  };
  // Permute [batch * height, width, channels, r, r] to [batch * height, r, width, r, channels].
  return std::make_unique<Rearrangement>(Rearrangement({{spec.in.width}, {channels}, {r}, {r}}, {0, 3, 1, 4, 2},
                                                       {r * spec.in.height, r * spec.in.width, channels}, to_onnx));
}

class Scale final : public Layer {
 public:
  explicit Scale(const LayerSpec& spec)
      : factor_(static_cast<float>(spec.number("factor"))), learned_(spec.flag("learned", false)) {}

  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone,
            .computes = learned_ ? Computes::kOther : Computes::kMultiple,
            .factor = factor_,
            .in_place = !learned_,
            .discards_inputs = true};
  }
  std::vector<Parameter> parameters(const Shape&) const override {
    if (!learned_) return {};
    return {{.name = "weight", .role = Parameter::Role::kGain, .dims = {1}, .initial = factor_}};
  }
  void forward(const LayerContext& c) const override { c.math().assign(c.y, scaled(c, c.x)); }
  void backward(const LayerContext& c) const override {
    if (!c.gradients.empty()) c.math().assign({c.gradients[0], {1}}, c.dy * c.x);
    if (c.dx) c.math().assign(c.dx, scaled(c, c.dy));
  }
  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("Mul", {o.x, learned_ ? o.prefix + "weight" : o.floats({factor_})});
  }

 private:
  Product scaled(const LayerContext& c, const Tensor& x) const {
    return learned_ ? x * View(c.parameters[0], {1}) : Product(factor_ * Factor(x));
  }

  float factor_;
  bool learned_;
};

const LayerRegistration flatten{{"flatten",
                                 {},
                                 "Flattens an image to a vector, in PyTorch's order (channel, row, column).",
                                 [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
                                   return std::make_unique<Reshape>(spec.in, /*flattens=*/true);
                                 },
                                 {},
                                 R"("flatten")",
                                 "nn.Flatten()"}};
const LayerRegistration reshape{
    {"reshape",
     {"height", "width", "channels"},
     "Reshapes a vector to an image, in PyTorch's order. Options: height, width, channels (all required).",
     make_reshape,
     {},
     R"({layer = "reshape", height = 7, width = 7, channels = 128})",
     "nn.Unflatten(1, (128, 7, 7))"}};
const LayerRegistration crop{
    {"crop",
     {"height", "width"},
     "Keeps the top left part of an image, for example to reach an odd size after upsampling. Options, in pixels: "
     "height, width (both required).",
     make_crop,
     {},
     R"({layer = "crop", height = 5, width = 3})",
     "x[:, :, :5, :3]"}};
const LayerRegistration pixel_shuffle{{"pixel_shuffle",
                                       {"upscale_factor"},
                                       "Moves groups of r * r channels into blocks of r x r pixels (Shi et al. 2016). "
                                       "Options: upscale_factor (r, required).",
                                       make_pixel_shuffle,
                                       {},
                                       R"("pixel_shuffle 2")",
                                       "nn.PixelShuffle(2)"}};
const LayerRegistration scale{{"scale",
                               {"factor", "learned"},
                               "Multiplies the input by a number. Options: factor (required), learned = false (true "
                               "makes it the initial value of a parameter).",
                               make_layer<Scale>,
                               {},
                               R"("scale 0.5")",
                               "0.5 * x"}};

}  // namespace
}  // namespace agon
