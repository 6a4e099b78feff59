// Max and average pooling. x [R, B, H, W, C] -> y [R, B, H', W', C], H' = (H + 2 pad - K) / stride + 1.
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

using Kind = ops::Pool::Kind;

class Pooling final : public Layer {
 public:
  Pooling(Kind kind, const LayerSpec& spec)
      : kind_(kind),
        kernel_(spec.integer("kernel_size", 2)),
        stride_(spec.integer("stride", kernel_)),
        pad_(spec.integer("padding", 0, 0)),
        where_(spec.where) {
    if (2 * pad_ > kernel_)
      fail(ErrorCode::kUsage, "{}: \"padding\" is {}, expected at most half of the kernel size {}", where_, pad_,
           kernel_);
  }
  Shape output(const Shape& in) const override {
    const int64_t h = in.height + 2 * pad_ - kernel_;
    const int64_t w = in.width + 2 * pad_ - kernel_;
    if (h < 0 || w < 0)
      fail(ErrorCode::kUsage, "{}: a {}x{} window does not fit into an input of {}", where_, kernel_, kernel_,
           in.text());
    return {h / stride_ + 1, w / stride_ + 1, in.channels};
  }
  LayerTraits traits(const Shape&) const override {
    const bool is_blur = kind_ == Kind::kAverage && kernel_ == 2 && stride_ == 1 && pad_ == 0;
    return {.curvature = Curvature::kNone,
            .computes = is_blur ? Computes::kBoxBlur : Computes::kOther,
            .window = kernel_,
            .keeps_output = kind_ == Kind::kMax,
            .discards_inputs = kind_ != Kind::kMax};
  }

  std::string to_onnx(const OnnxContext& o) const override {
    OnnxGraph::Attributes attributes{{"kernel_shape", std::vector<int64_t>{kernel_, kernel_}},
                                     {"strides", std::vector<int64_t>{stride_, stride_}},
                                     {"pads", std::vector<int64_t>{pad_, pad_, pad_, pad_}}};
    if (kind_ == Kind::kPaddedAverage) attributes.push_back({"count_include_pad", 1});
    return o.from_image(o.node(kind_ == Kind::kMax ? "MaxPool" : "AveragePool", {o.image(o.x, o.in)}, attributes));
  }

  void forward(const LayerContext& c) const override { pool(c, c.x, {}); }
  void jvp(const LayerContext& c) const override {
    if (kind_ == Kind::kMax)
      pool(c, c.primal->x, c.x);
    else
      forward(c);
  }
  void double_backward(const LayerContext& c) const override { backward(c.at_primal()); }
  void backward(const LayerContext& c) const override {
    const Shape& in = c.x.shape;
    const Shape& out = c.y.shape;
    c.device.run(ops::PoolGrad{.kind = kind_,
                               .replicas = c.replicas,
                               .batch = c.batch,
                               .height = in.height,
                               .width = in.width,
                               .channels = in.channels,
                               .out_height = out.height,
                               .out_width = out.width,
                               .kernel = kernel_,
                               .stride = stride_,
                               .pad = pad_,
                               .x = c.x.block(),
                               .y = c.y.block(),
                               .dy = c.dy.block(),
                               .dx = c.dx.block(),
                               .intra_op = c.intra_op});
  }

 private:
  /// Pools `x` into c.y. If `tangent` is given, max pooling outputs its element at the position of each maximum of `x`.
  void pool(const LayerContext& c, const Tensor& x, const Tensor& tangent) const {
    const Shape& in = c.x.shape;
    const Shape& out = c.y.shape;
    c.device.run(ops::Pool{.kind = kind_,
                           .replicas = c.replicas,
                           .batch = c.batch,
                           .height = in.height,
                           .width = in.width,
                           .channels = in.channels,
                           .out_height = out.height,
                           .out_width = out.width,
                           .kernel = kernel_,
                           .stride = stride_,
                           .pad = pad_,
                           .x = x.block(),
                           .y = c.y.block(),
                           .intra_op = c.intra_op,
                           .tangent = tangent.block()});
  }

  Kind kind_;
  int64_t kernel_;
  int64_t stride_;
  int64_t pad_;
  std::string where_;
};

const LayerRegistration maximum{
    {"max_pool2d",
     {"kernel_size", "stride", "padding"},
     "Applies 2D max pooling. Options, in pixels: kernel_size = 2, stride = kernel_size, padding = 0.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<Pooling>(Kind::kMax, spec); },
     {},
     R"("max_pool2d 2")",
     "nn.MaxPool2d(2)"}};
const LayerRegistration average{
    {"avg_pool2d",
     {"kernel_size", "stride", "padding", "count_include_pad"},
     "Applies 2D average pooling. Options, in pixels: kernel_size = 2, stride = kernel_size, padding = 0; "
     "count_include_pad = true.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       const bool counts_padding = spec.flag("count_include_pad", true) && spec.number("padding", 0) > 0;
       return std::make_unique<Pooling>(counts_padding ? Kind::kPaddedAverage : Kind::kAverage, spec);
     },
     {},
     R"("avg_pool2d 2")",
     "nn.AvgPool2d(2)"}};

}  // namespace
}  // namespace agon
