// Flatten, reshape, crop, nearest-neighbor upsampling and multiplication by a constant.
// Flat features are in PyTorch's order (channel, row, column), images in memory are channels last; where the two orders
// differ the samples are transposed, so that exported weights work unchanged in PyTorch.
#include "engine/nn/layer.h"

namespace agon {
namespace {

void transpose(const LayerContext& c, const Tensor& from, const Tensor& to, int64_t rows, int64_t cols) {
  c.device.run(ops::Transpose{.replicas = c.replicas,
                              .batch = c.batch,
                              .rows = rows,
                              .cols = cols,
                              .x = from.block(),
                              .y = to.block(),
                              .split = c.split});
}

class Flatten final : public Layer {
 public:
  Shape output(const Shape& in) const override { return {1, 1, in.size()}; }
  bool is_view(const Shape& in) const override { return in.channels == 1 || in.flat(); }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string&, const Shape&) const override {
    return graph.node("Flatten", {x});
  }
  void forward(const LayerContext& c) const override {
    transpose(c, c.x, c.y, c.x.shape.height * c.x.shape.width, c.x.shape.channels);
  }
  void backward(const LayerContext& c) const override {
    if (c.dx) transpose(c, c.dy, c.dx, c.x.shape.channels, c.x.shape.height * c.x.shape.width);
  }
};

class Reshape final : public Layer {
 public:
  Reshape(Shape shape, std::string where) : shape_(shape), where_(std::move(where)) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; put \"flatten\" before it", where_, in.text());
    // Check each dimension first, so that the product cannot overflow.
    const int64_t max = in.size();
    if (shape_.height > max || shape_.width > max || shape_.channels > max || shape_.size() != max)
      fail(ErrorCode::kUsage, "{}: cannot reshape {} to {}", where_, in.text(), shape_.text());
    return shape_;
  }
  bool is_view(const Shape&) const override { return shape_.channels == 1 || shape_.flat(); }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    if (shape_.flat()) return x;
    const std::vector<int64_t> sides{-1, shape_.channels, shape_.height, shape_.width};
    return graph.node("Reshape", {x, graph.constant(prefix + "shape", sides)});
  }
  void forward(const LayerContext& c) const override {
    transpose(c, c.x, c.y, shape_.channels, shape_.height * shape_.width);
  }
  void backward(const LayerContext& c) const override {
    if (c.dx) transpose(c, c.dy, c.dx, shape_.height * shape_.width, shape_.channels);
  }

 private:
  Shape shape_;
  std::string where_;
};

class Crop final : public Layer {
 public:
  explicit Crop(const LayerSpec& spec)
      : height_(spec.integer("height", 1)), width_(spec.integer("width", 1)), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (in.height < height_ || in.width < width_)
      fail(ErrorCode::kUsage, "{}: expected an image of at least {}x{}, got {}", where_, height_, width_, in.text());
    if (height_ * width_ == 1) fail(ErrorCode::kUsage, "{}: expected a result larger than 1x1", where_);
    return {height_, width_, in.channels};
  }
  // A strided copy has one level of rows, so the image is cut in two steps, through [B, H', W, C].
  int64_t saved_floats(const Shape& in, int64_t batch, int64_t) const override {
    return batch * height_ * in.width * in.channels;
  }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    const auto constant = [&](const char* name, std::vector<int64_t> values) {
      return graph.constant(prefix + name, values);
    };
    return graph.node("Slice",
                      {x, constant("starts", {0, 0}), constant("ends", {height_, width_}), constant("axes", {2, 3})});
  }
  void forward(const LayerContext& c) const override {
    const int64_t row = c.x.shape.width * c.x.shape.channels, kept = width_ * c.x.shape.channels;
    copy_rows(c, c.batch, c.x.block(), c.x.row_size(), c.saved, height_ * row);
    copy_rows(c, c.batch * height_, c.saved, row, c.y.block(), kept);
  }
  void backward(const LayerContext& c) const override {
    if (!c.dx) return;
    const int64_t row = c.x.shape.width * c.x.shape.channels, kept = width_ * c.x.shape.channels;
    copy_rows(c, c.batch * height_, c.dy.block(), kept, c.saved, row);
    copy_rows(c, c.batch, c.saved, height_ * row, c.dx.block(), c.x.row_size());
  }

 private:
  /// Copies a matrix [rows, from_cols] to [rows, to_cols], truncating the rows or padding them with zeros.
  static void copy_rows(const LayerContext& c, int64_t rows, StridedPtr<float> from, int64_t from_cols,
                        StridedPtr<float> to, int64_t to_cols) {
    if (to_cols > from_cols) c.device.run(ops::Fill{.replicas = c.replicas, .count = rows * to_cols, .y = to});
    c.device.run(ops::Axpby{.replicas = c.replicas,
                            .count = std::min(from_cols, to_cols),
                            .x = from,
                            .y = to,
                            .a = 0.f,
                            .split = c.split,
                            .rows = rows,
                            .x_step = from_cols,
                            .y_step = to_cols});
  }

  int64_t height_;
  int64_t width_;
  std::string where_;
};

class Upsample final : public Layer {
 public:
  explicit Upsample(int64_t factor) : factor_(factor) {}

  Shape output(const Shape& in) const override { return {in.height * factor_, in.width * factor_, in.channels}; }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix,
                      const Shape& in) const override {
    if (factor_ == 1) return x;
    const auto factor = static_cast<float>(factor_);
    const std::vector<float> factors{1.f, 1.f, factor, factor};
    return graph.node(
        "Resize", {in.flat() ? graph.as_image(x, prefix) : x, "", graph.constant(prefix + "factors", {4}, factors)},
        {{"mode", "nearest"}, {"coordinate_transformation_mode", "asymmetric"}, {"nearest_mode", "floor"}});
  }
  void forward(const LayerContext& c) const override {
    const Shape& s = c.x.shape;
    c.device.run(ops::Upsample{.replicas = c.replicas,
                               .batch = c.batch,
                               .height = s.height,
                               .width = s.width,
                               .channels = s.channels,
                               .factor = factor_,
                               .x = c.x.block(),
                               .y = c.y.block(),
                               .split = c.split});
  }
  void backward(const LayerContext& c) const override {
    if (!c.dx) return;
    const Shape& s = c.x.shape;
    c.device.run(ops::UpsampleGrad{.replicas = c.replicas,
                                   .batch = c.batch,
                                   .height = s.height,
                                   .width = s.width,
                                   .channels = s.channels,
                                   .factor = factor_,
                                   .dy = c.dy.block(),
                                   .dx = c.dx.block(),
                                   .split = c.split});
  }

 private:
  int64_t factor_;
};

class Scale final : public Layer {
 public:
  explicit Scale(float factor) : factor_(factor) {}

  Shape output(const Shape& in) const override { return in; }
  bool in_place() const override { return true; }
  bool piecewise_linear() const override { return true; }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    return graph.node("Mul", {x, graph.constant(prefix + "factor", {}, std::vector<float>{factor_})});
  }
  void forward(const LayerContext& c) const override { run(c, c.x, c.y); }
  void backward(const LayerContext& c) const override {
    if (c.dx) run(c, c.dy, c.dx);
  }

 private:
  void run(const LayerContext& c, const Tensor& from, const Tensor& to) const {
    c.device.run(ops::Axpby{.replicas = c.replicas,
                            .count = from.size_per_replica(),
                            .x = from.block(),
                            .y = to.block(),
                            .a = 0.f,
                            .b = factor_,
                            .split = c.split});
  }

  float factor_;
};

const LayerRegistration flatten{{"flatten",
                                 {},
                                 "Flattens an image to a vector, in PyTorch's order (channel, row, column).",
                                 [](const LayerSpec&) -> std::unique_ptr<Layer> { return std::make_unique<Flatten>(); },
                                 {},
                                 R"("flatten")",
                                 "nn.Flatten()"}};
const LayerRegistration reshape{
    {"reshape",
     {"height", "width", "channels"},
     "Reshapes a vector to an image, in PyTorch's order. Options: height, width, channels (all required).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<Reshape>(
           Shape{spec.integer("height", 1), spec.integer("width", 1), spec.integer("channels", 1)}, spec.where);
     },
     {},
     R"({layer = "reshape", height = 7, width = 7, channels = 128})",
     "nn.Unflatten(1, (128, 7, 7))"}};
const LayerRegistration crop{
    {"crop",
     {"height", "width"},
     "Keeps the top left part of an image, for example to reach an odd size after upsampling. Options, in pixels: "
     "height, width (both required).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<Crop>(spec); },
     {},
     R"({layer = "crop", height = 5, width = 3})",
     "x[:, :, :5, :3]"}};
const LayerRegistration upsample{
    {"upsample",
     {"factor"},
     "Upsamples an image by nearest-neighbor interpolation. Options: factor = 2 (an integer).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<Upsample>(spec.integer("factor", 2, 1));
     },
     {},
     R"("upsample 2")",
     "nn.Upsample(scale_factor=2)"}};

const LayerRegistration scale{{"scale",
                               {"factor"},
                               "Multiplies the input by a constant. Options: factor (required).",
                               [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
                                 return std::make_unique<Scale>(static_cast<float>(spec.number("factor")));
                               },
                               {},
                               R"("scale 0.5")",
                               "lambda x: 0.5 * x"}};

}  // namespace
}  // namespace agon
