// Max and average pooling. x [R, B, H, W, C] -> y [R, B, H', W', C], H' = (H + 2 pad - K) / stride + 1.
#include "engine/nn/layer.h"

namespace agon {
namespace {

using Kind = ops::Pool::Kind;

class Pooling final : public Layer {
 public:
  Pooling(Kind kind, const LayerSpec& spec)
      : kind_(kind),
        kernel_(spec.integer("kernel", 2, 1)),
        stride_(spec.integer("stride", kernel_, 1)),
        pad_(spec.integer("pad", 0, 0)),
        where_(spec.where) {
    if (2 * pad_ > kernel_)
      fail(ErrorCode::kUsage, "{}: \"pad\" is {}, expected at most half of the kernel size {}", where_, pad_, kernel_);
  }
  Shape output(const Shape& in) const override {
    const int64_t h = in.height + 2 * pad_ - kernel_, w = in.width + 2 * pad_ - kernel_;
    if (h < 0 || w < 0)
      fail(ErrorCode::kUsage, "{}: a {}x{} window does not fit into an input of {}", where_, kernel_, kernel_,
           in.text());
    return {h / stride_ + 1, w / stride_ + 1, in.channels};
  }
  bool keeps_output() const override { return kind_ == Kind::kMax; }
  bool piecewise_linear() const override { return kind_ == Kind::kAverage; }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix,
                      const Shape& in) const override {
    const std::string y =
        graph.node(kind_ == Kind::kMax ? "MaxPool" : "AveragePool", {in.flat() ? graph.as_image(x, prefix) : x},
                   {{"kernel_shape", std::vector<int64_t>{kernel_, kernel_}},
                    {"strides", std::vector<int64_t>{stride_, stride_}},
                    {"pads", std::vector<int64_t>{pad_, pad_, pad_, pad_}}});
    return output(in).flat() ? graph.as_vector(y) : y;
  }

  void forward(const LayerContext& c) const override {
    const Shape &in = c.x.shape, &out = c.y.shape;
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
                           .x = c.x.block(),
                           .y = c.y.block(),
                           .split = c.split});
  }
  void backward(const LayerContext& c) const override {
    if (!c.dx) return;
    const Shape &in = c.x.shape, &out = c.y.shape;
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
                               .split = c.split});
  }

 private:
  Kind kind_;
  int64_t kernel_, stride_, pad_;
  std::string where_;
};

template <Kind kind>
std::unique_ptr<Layer> make(const LayerSpec& spec) {
  return std::make_unique<Pooling>(kind, spec);
}

const LayerRegistration maximum{{"max_pool2d",
                                 {"kernel", "stride", "pad"},
                                 "Applies 2D max pooling. Options, in pixels: kernel = 2, stride = kernel, pad = 0.",
                                 make<Kind::kMax>,
                                 {},
                                 R"("max_pool2d 2")",
                                 "nn.MaxPool2d(2)"}};
const LayerRegistration average{
    {"average_pool2d",
     {"kernel", "stride", "pad"},
     "Applies 2D average pooling; padding does not count in the mean. Options, in pixels: kernel = 2, "
     "stride = kernel, pad = 0.",
     make<Kind::kAverage>,
     {},
     R"("average_pool2d 2")",
     "nn.AvgPool2d(2, count_include_pad=False)"}};

}  // namespace
}  // namespace agon
