// Upsampling, interpolation and adaptive average pooling. x [R, B, H, W, C] -> y [R, B, H', W', C]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class Resize final : public Layer {
 public:
  using Mode = ops::Resize::Mode;

  Resize(Size2d size, Mode mode, bool antialias = false) : size_(size), mode_(mode), antialias_(antialias) {}
  /// Enlarges `in` by an integer `factor`.
  Resize(const Shape& in, int64_t factor, Mode mode)
      : size_(factor * in.height, factor * in.width), mode_(mode), factor_(factor) {}

  /// Reads the option "mode".
  static Mode mode_of(const LayerSpec& spec) {
    return static_cast<Mode>(spec.choice("mode", {"nearest", "area", "bilinear", "bicubic"}));
  }

  Shape output(const Shape& in) const override { return {size_.height, size_.width, in.channels}; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone,
            .computes = mode_ == Mode::kArea && size_.area() == 1 ? Computes::kGlobalMean : Computes::kOther,
            .discards_inputs = true,
            .is_cheap = true};
  }

  void forward(const LayerContext& c) const override {
    const Shape& s = c.x.shape;
    if (const int64_t f = repeat_factor(s))
      c.device.run(ops::Upsample{.replicas = c.replicas,
                                 .batch = c.batch,
                                 .height = s.height,
                                 .width = s.width,
                                 .channels = s.channels,
                                 .factor = f,
                                 .x = c.x.block(),
                                 .y = c.y.block(),
                                 .intra_op = c.intra_op});
    else
      c.device.run(op(c.x, c.y, /*backwards=*/false, c.intra_op));
  }
  void backward(const LayerContext& c) const override {
    const Shape& s = c.x.shape;
    if (const int64_t f = repeat_factor(s))
      c.device.run(ops::UpsampleGrad{.replicas = c.replicas,
                                     .batch = c.batch,
                                     .height = s.height,
                                     .width = s.width,
                                     .channels = s.channels,
                                     .factor = f,
                                     .dy = c.dy.block(),
                                     .dx = c.dx.block(),
                                     .intra_op = c.intra_op});
    else
      c.device.run(op(c.dx, c.dy, /*backwards=*/true, c.intra_op));
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const std::string x = o.image(o.x, o.in);
    if (traits(o.in).computes == Computes::kGlobalMean) return o.from_image(o.node("GlobalAveragePool", {x}));
    const bool interpolates = (mode_ == Mode::kBilinear || mode_ == Mode::kBicubic) && !antialias_;
    const OnnxGraph::Attributes attributes =
        interpolates
            ? OnnxGraph::Attributes{{"mode", mode_ == Mode::kBilinear ? "linear" : "cubic"}}
            : OnnxGraph::Attributes{
                  {"mode", "nearest"}, {"coordinate_transformation_mode", "asymmetric"}, {"nearest_mode", "floor"}};
    // An integer scale factor works for any input size.
    const auto scale = static_cast<float>(factor_ > 0 ? factor_ : repeat_factor(o.in));
    if (scale > 0) return o.from_image(o.node("Resize", {x, "", o.floats({1, 1, scale, scale}, {4})}, attributes));
    if (interpolates) {
      const std::string sizes = o.node(
          "Concat", {o.node("Shape", {x}, {{"end", 2}}), o.integers({size_.height, size_.width})}, {{"axis", 0}});
      return o.from_image(o.node("Resize", {x, "", "", sizes}, attributes));
    }
    // ONNX's Resize has neither areas nor, in opset 17, antialiasing, and may round to another nearest pixel. These
    // modes become one matrix for each axis, which fixes the size of the input.
    constexpr int64_t kMaxSide = 8192;  // pixels; larger images cannot be exported
    if (std::max({o.in.height, o.in.width, size_.height, size_.width}) > kMaxSide) return "";
    const std::string rows = o.node("MatMul", {matrix(o, o.in.height, size_.height), x});
    const std::string columns =
        o.node("Transpose", {matrix(o, o.in.width, size_.width)}, {{"perm", std::vector<int64_t>{1, 0}}});
    return o.from_image(o.node("MatMul", {rows, columns}));
  }

 private:
  /// Returns f if the layer repeats each pixel f x f times, and otherwise 0.
  int64_t repeat_factor(const Shape& in) const {
    const int64_t f = size_.height / in.height;
    return mode_ == Mode::kNearest && size_ == Size2d(f * in.height, f * in.width) ? f : 0;
  }
  ops::Resize op(const Tensor& x, const Tensor& y, bool backwards, bool intra_op) const {
    return ops::Resize{.mode = mode_,
                       .antialias = antialias_,
                       .replicas = x.replicas,
                       .batch = x.batch,
                       .height = x.shape.height,
                       .width = x.shape.width,
                       .channels = x.shape.channels,
                       .out_height = y.shape.height,
                       .out_width = y.shape.width,
                       .x = x.block(),
                       .y = y.block(),
                       .backwards = backwards,
                       .intra_op = intra_op};
  }
  /// Adds the constant matrix [to, from] that resizes one axis. It is found by resizing an identity matrix on the CPU.
  std::string matrix(const OnnxContext& o, int64_t from, int64_t to) const {
    const std::shared_ptr<Device> cpu = open_device("cpu", 1);
    TensorBuffer x(cpu, 1, 1, {from, 1, from});
    TensorBuffer y(cpu, 1, 1, {to, 1, from});
    std::vector<float> identity(from * from);
    for (int64_t i = 0; i < from; ++i) identity[i * from + i] = 1;
    x.set(identity);
    cpu->run(op(x, y, false, false));
    return o.floats(y.host(), {to, from});
  }

  Size2d size_;
  Mode mode_;
  bool antialias_ = false;
  int64_t factor_ = 0;  // 0: the size does not follow that of the input
};

const LayerRegistration upsample_registration{
    {.name = "upsample",
     .numbers = {"scale_factor"},
     .description = "Upsamples an image. Options: scale_factor = 2 (an integer), mode = \"nearest\" (or \"bilinear\", "
                    "\"bicubic\").",
     .make = [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<Resize>(spec.in, spec.integer("scale_factor", 2), Resize::mode_of(spec));
     },
     .example = R"("upsample 2")",
     .torch = "nn.Upsample(scale_factor=2)",
     .texts = {"mode"}}};
const LayerRegistration interpolate_registration{
    {.name = "interpolate",
     .numbers = {"size", "antialias"},
     .description = "Resizes an image. Options: size (pixels, or [height, width], required), mode = \"nearest\" (or "
                    "\"bilinear\", \"bicubic\", \"area\"), antialias = false (for bilinear and bicubic).",
     .make = [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       const Resize::Mode mode = Resize::mode_of(spec);
       const bool antialias = spec.flag("antialias", false);
       if (antialias && mode != Resize::Mode::kBilinear && mode != Resize::Mode::kBicubic)
         fail(ErrorCode::kUsage, "{}: \"antialias\" needs the mode \"bilinear\" or \"bicubic\"", spec.where);
       return std::make_unique<Resize>(spec.pair("size"), mode, antialias);
     },
     .example = R"({layer = "interpolate", size = 14, mode = "bicubic"})",
     .torch = "F.interpolate(x, 14, mode=\"bicubic\")",
     .texts = {"mode"}}};
const LayerRegistration adaptive_pool_registration{
    {.name = "adaptive_avg_pool2d",
     .numbers = {"output_size"},
     .description = "Applies 2D adaptive average pooling. Options: output_size (pixels, or [height, width], required).",
     .make = [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<Resize>(spec.pair("output_size"), Resize::Mode::kArea);
     },
     .example = R"("adaptive_avg_pool2d 1")",
     .torch = "nn.AdaptiveAvgPool2d(1)"}};

}  // namespace
}  // namespace agon
