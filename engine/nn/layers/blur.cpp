// Filtered resampling with the binomial filter [1, 3, 3, 1] (Zhang 2019; Karras et al. 2020).
//   x [R, B, H, W, C] -> y [R, B, H', W', C]
#include "engine/nn/graph/blur_filter.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

/// Blurs an image, and optionally halves or doubles its size. Upsampling applies the transpose of the downsampling
/// operator, times 4 to keep the brightness.
class FilteredResampling final : public Layer {
 public:
  explicit FilteredResampling(const LayerSpec& spec) : pad_(spec.integer("padding", 1, 0)), where_(spec.where) {
    const int64_t up = spec.integer("up", 1);
    const int64_t down = spec.integer("down", 1);
    if (up * down > 2 || pad_ > kOrder)
      fail(ErrorCode::kUsage,
           "{}: expected up = 2, down = 2 or neither, and a padding of at most {}, got {}, {} and {}", where_, kOrder,
           up, down, pad_);
    stride_ = up * down;
    upsamples_ = up > 1;
  }

  Shape output(const Shape& in) const override {
    const auto side = [&](int64_t n) {
      return upsamples_ ? (n - 1) * stride_ + kTaps - 2 * pad_ : (n + 2 * pad_ - kTaps + stride_) / stride_;
    };
    if (side(in.height) < 1 || side(in.width) < 1)
      fail(ErrorCode::kUsage, "{}: the output is empty for an input of {} with padding {}", where_, in.text(), pad_);
    return {side(in.height), side(in.width), in.channels};
  }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .discards_inputs = true, .is_cheap = true};
  }

  void forward(const LayerContext& c) const override { run(c, c.x, c.y, /*backwards=*/upsamples_); }
  void backward(const LayerContext& c) const override { run(c, c.dy, c.dx, /*backwards=*/!upsamples_); }

  std::string to_onnx(const OnnxContext& o) const override {
    const std::vector<float> filter = blur_filter(gain());
    std::vector<float> filters;  // [C, 1, 4, 4]
    for (int64_t channel = 0; channel < o.in.channels; ++channel)
      filters.insert(filters.end(), filter.begin(), filter.end());
    return o.from_image(o.node(upsamples_ ? "ConvTranspose" : "Conv",
                               {o.image(o.x, o.in), o.floats(filters, {o.in.channels, 1, kTaps, kTaps})},
                               {{"strides", std::vector<int64_t>(2, stride_)},
                                {"pads", std::vector<int64_t>(4, pad_)},
                                {"group", o.in.channels}}));
  }

 private:
  static constexpr int64_t kOrder = 3;
  static constexpr int64_t kTaps = kOrder + 1;

  float gain() const { return upsamples_ ? 4.f : 1.f; }
  void run(const LayerContext& c, const Tensor& from, const Tensor& to, bool backwards) const {
    const Tensor& x = backwards ? to : from;
    const Tensor& y = backwards ? from : to;
    const auto [H, W, C] = x.shape;
    c.device.run(ops::Blur{.replicas = c.replicas,
                           .batch = c.batch,
                           .height = H,
                           .width = W,
                           .channels = C,
                           .order = kOrder,
                           .scale = gain(),
                           .x = x.block(),
                           .y = y.block(),
                           .backwards = backwards,
                           .intra_op = c.intra_op,
                           .pad = pad_,
                           .stride = stride_});
  }

  int64_t pad_;
  int64_t stride_;
  bool upsamples_;
  std::string where_;
};

const LayerRegistration blur_registration{
    {.name = "blur",
     .numbers = {"padding", "up", "down"},
     .description = "Applies the low-pass filter [1, 3, 3, 1] / 8 along both axes, and optionally resamples, as "
                    "StyleGAN2 does. Options: padding = 1 (pixels of zeros on each side), down = 1 (2 halves the "
                    "size), up = 1 (2 doubles it, by the transposed map).",
     .make = make_layer<FilteredResampling>,
     .example = R"("blur down=2")",
     .torch = "F.conv2d(x, filters, stride=2, padding=1, groups=channels)"}};

}  // namespace
}  // namespace agon
