// Convolution and transposed convolution. Both use ops::Convolution, which relates an image to a feature map: conv2d
// reads the image and writes the map; conv_transpose2d is its input gradient and goes the other way.
//   conv2d            x [R, B, H, W, Cin]  w [R, Kh, Kw, Cin / groups, Cout]  y [R, B, H', W', Cout]
//                     H' = (H + 2 pad - Kh) / stride + 1
//   conv_transpose2d  x [R, B, H, W, Cin]  w [R, Kh, Kw, Cout / groups, Cin]  y [R, B, H', W', Cout]
//                     H' = (H - 1) stride - 2 pad + Kh + output_pad
#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/biased_layer.h"
#include "kernels/common/input_checks.h"

namespace agon {
namespace {

using Direction = ops::Convolution::Direction;

class ConvolutionBase : public BiasedLayer {
 public:
  explicit ConvolutionBase(const LayerSpec& spec)
      : BiasedLayer(spec),
        filters_(spec.integer("out_channels")),
        kernel_(spec.pair("kernel_size")),
        stride_(spec.integer("stride", 1)),
        pad_(spec.pair("padding", 0, 0)),
        groups_(spec.integer("groups", 1)),
        where_(spec.where) {
    if (pad_.height >= kernel_.height || pad_.width >= kernel_.width)
      fail(ErrorCode::kUsage, "{}: \"padding\" is {}, expected less than the kernel size {}", where_, text(pad_),
           text(kernel_));
    for (const int64_t channels : {spec.in.channels, filters_})
      if (channels % groups_ != 0)
        fail(ErrorCode::kUsage, "{}: {} channels are not divisible into {} groups", where_, channels, groups_);
  }

  std::string to_onnx(const OnnxContext& o) const override {
    std::vector<std::string> inputs{o.image(o.x, o.in), o.prefix + "weight"};
    if (has_bias()) inputs.push_back(o.prefix + "bias");
    OnnxGraph::Attributes attributes{{"strides", std::vector<int64_t>{stride_, stride_}},
                                     {"pads", std::vector<int64_t>{pad_.height, pad_.width, pad_.height, pad_.width}},
                                     {"group", groups_}};
    if (output_pad_ > 0) attributes.push_back({"output_padding", std::vector<int64_t>{output_pad_, output_pad_}});
    return o.from_image(
        o.node(forward_direction() == Direction::kForward ? "Conv" : "ConvTranspose", inputs, attributes));
  }

  void multiply(const LayerContext& c, const Epilogue& epilogue) const override {
    run(c, forward_direction(), c.x, c.parameters[0], c.y, epilogue);
  }

  void backward(const LayerContext& c) const override {
    begin_backward(c);
    if (!c.gradients.empty()) run(c, Direction::kWeightGrad, c.x, c.gradients[0], c.dy);
    if (c.dx) run(c, backward_direction(), c.dx, c.parameters[0], c.dy, c.dx_epilogue);
  }
  LayerTraits traits(const Shape&) const override {
    using Kind = LayerGeometry::Kind;
    const Kind kind = forward_direction() == Direction::kForward ? Kind::kConv : Kind::kConvTranspose;
    return {.curvature = Curvature::kNone,
            .geometry = LayerGeometry{kind, kernel_, stride_, pad_},
            .discards_inputs = true,
            .x_may_alias_dx = true,
            .fuses = Fuses::kEpilogue};
  }

 protected:
  virtual Direction forward_direction() const = 0;
  virtual Direction backward_direction() const = 0;
  /// Runs ops::Convolution on the layer's input and output, assigning them to image and feature map.
  virtual void run(const LayerContext& c, Direction direction, const Tensor& in, StridedPtr<float> w, const Tensor& out,
                   const Epilogue& epilogue = {}) const = 0;

  /// Queues ops::Convolution between `image`, the input of an ordinary convolution, and `map`, its output.
  void run_between(const LayerContext& c, Direction direction, const Tensor& image, StridedPtr<float> w,
                   const Tensor& map, const Epilogue& epilogue) const {
    c.device.run(ops::Convolution{.direction = direction,
                                  .replicas = c.replicas,
                                  .batch = c.batch,
                                  .height = image.shape.height,
                                  .width = image.shape.width,
                                  .in_channels = image.shape.channels,
                                  .out_height = map.shape.height,
                                  .out_width = map.shape.width,
                                  .out_channels = map.shape.channels,
                                  .kernel = kernel_,
                                  .stride = stride_,
                                  .pad = pad_,
                                  .x = image.block(),
                                  .w = w,
                                  .y = map.block(),
                                  .precision = c.precision,
                                  .intra_op = c.intra_op,
                                  .epilogue = epilogue,
                                  .groups = groups_,
                                  .w_lifetime = c.lifetime_of(w)});
  }
  /// Returns the weight, which is [Kh, Kw, image channels / groups, map channels], and the bias if there is one.
  std::vector<Parameter> weight_and_bias(int64_t image_channels, int64_t map_channels) const {
    const int64_t group_channels = image_channels / groups_;
    const int64_t fan_in = kernel_.area() * group_channels;
    const int64_t fan_out = kernel_.area() * map_channels;
    std::vector<Parameter> list{{.name = "weight",
                                 .role = Parameter::Role::kWeight,
                                 .dims = {kernel_.height, kernel_.width, group_channels, map_channels},
                                 .to_torch = {3, 2, 0, 1},
                                 .fan_in = fan_in,
                                 .fan_out = fan_out}};
    if (has_bias())
      list.push_back({.name = "bias",
                      .role = Parameter::Role::kBias,
                      .dims = {filters_},
                      .to_torch = {0},
                      .fan_in = fan_in,
                      .fan_out = fan_out});
    return list;
  }

  int64_t filters_;
  Size2d kernel_;
  int64_t stride_;
  Size2d pad_;
  int64_t groups_;
  int64_t output_pad_ = 0;  // conv_transpose2d only
  std::string where_;
};

class Conv2d final : public ConvolutionBase {
 public:
  using ConvolutionBase::ConvolutionBase;

  Shape output(const Shape& in) const override {
    const int64_t h = in.height + 2 * pad_.height - kernel_.height;
    const int64_t w = in.width + 2 * pad_.width - kernel_.width;
    if (h < 0 || w < 0)
      fail(ErrorCode::kUsage, "{}: a {}x{} kernel with padding {} does not fit into an input of {}", where_,
           kernel_.height, kernel_.width, text(pad_), in.text());
    return {h / stride_ + 1, w / stride_ + 1, filters_};
  }
  std::vector<Parameter> parameters(const Shape& in) const override { return weight_and_bias(in.channels, filters_); }

 private:
  Direction forward_direction() const override { return Direction::kForward; }
  Direction backward_direction() const override { return Direction::kInputGrad; }
  void run(const LayerContext& c, Direction direction, const Tensor& in, StridedPtr<float> w, const Tensor& out,
           const Epilogue& epilogue) const override {
    run_between(c, direction, in, w, out, epilogue);
  }
};

class ConvTranspose2d final : public ConvolutionBase {
 public:
  explicit ConvTranspose2d(const LayerSpec& spec) : ConvolutionBase(spec) {
    output_pad_ = spec.integer("output_padding", 0, 0);
    if (output_pad_ >= stride_)
      fail(ErrorCode::kUsage, "{}: \"output_padding\" is {}, expected less than the stride {}", where_, output_pad_,
           stride_);
  }
  Shape output(const Shape& in) const override {
    const int64_t h = side(in.height, kernel_.height, pad_.height);
    const int64_t w = side(in.width, kernel_.width, pad_.width);
    if (h < 1 || w < 1)
      fail(ErrorCode::kUsage, "{}: the output is empty for an input of {} with padding {}; use less padding", where_,
           in.text(), text(pad_));
    return {h, w, filters_};
  }
  std::vector<Parameter> parameters(const Shape& in) const override { return weight_and_bias(filters_, in.channels); }

 private:
  int64_t side(int64_t in, int64_t kernel, int64_t pad) const {
    return (in - 1) * stride_ - 2 * pad + kernel + output_pad_;
  }
  Direction forward_direction() const override { return Direction::kInputGrad; }
  Direction backward_direction() const override { return Direction::kForward; }
  void run(const LayerContext& c, Direction direction, const Tensor& in, StridedPtr<float> w, const Tensor& out,
           const Epilogue& epilogue) const override {
    run_between(c, direction, out, w, in, epilogue);
  }
};

const LayerRegistration convolution{
    {"conv2d",
     {"out_channels", "kernel_size", "stride", "padding", "groups", "bias", "spectral_norm"},
     "Applies a 2D convolution. Options: out_channels (required), kernel_size (pixels, or [height, width], required), "
     "stride = 1, padding = 0 (or [height, width]), groups = 1, bias = true, spectral_norm = false.",
     [](const LayerSpec& spec) { return with_spectral_norm(spec, make_layer<Conv2d>(spec)); },
     {},
     R"({layer = "conv2d", out_channels = 16, kernel_size = 3, padding = 1})",
     "nn.Conv2d(channels, 16, 3, padding=1)"}};
const LayerRegistration transposed{
    {"conv_transpose2d",
     {"out_channels", "kernel_size", "stride", "padding", "output_padding", "groups", "bias", "spectral_norm"},
     "Applies a 2D transposed convolution. Options: out_channels (required), kernel_size (pixels, or [height, width], "
     "required), stride = 1, padding = 0 (or [height, width]), output_padding = 0, groups = 1, bias = true, "
     "spectral_norm = false.",
     [](const LayerSpec& spec) { return with_spectral_norm(spec, make_layer<ConvTranspose2d>(spec)); },
     {},
     R"({layer = "conv_transpose2d", out_channels = 16, kernel_size = 4, stride = 2, padding = 1})",
     "nn.ConvTranspose2d(channels, 16, 4, stride=2, padding=1)"}};

}  // namespace
}  // namespace agon
