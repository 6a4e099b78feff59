// Layers with several inputs: the sum, the product, the concatenation along the channels, and residual blocks.
#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/bilinear_layer.h"

namespace agon {
namespace {

/// Throws Error(kUsage) for two inputs that do not fit together.
[[noreturn]] void fail_shapes(const LayerSpec& spec, size_t i, size_t j, const char* expected) {
  const auto describe = [&](size_t input) {
    std::string name;
    if (spec.inputs.size() == spec.shapes.size())
      name = '"' + spec.inputs[input] + '"';
    else if (spec.type == "residual")
      name = input == 0 ? "body" : "shortcut";
    else
      name = fmt::format("branches[{}]", input);
    return fmt::format("{} has {}", name, spec.shapes[input].text());
  };
  fail(ErrorCode::kUsage, "{}: {}, but {}; expected {}", spec.where, describe(i), describe(j), expected);
}

/// Returns the shape to which all inputs broadcast: an input may have one value per channel, or one per pixel.
Shape broadcast_shape(const LayerSpec& spec) {
  Shape out = spec.in;
  for (size_t j = 0; j < spec.shapes.size(); ++j) {
    const Shape& b = spec.shapes[j];
    for (size_t i = 0; i < j; ++i) {
      const Shape& a = spec.shapes[i];
      const bool pixels_differ = !a.flat() && !b.flat() && (a.height != b.height || a.width != b.width);
      const bool channels_differ = a.channels != b.channels && a.channels != 1 && b.channels != 1;
      if (pixels_differ || channels_differ)
        fail_shapes(spec, i, j, "the same shape, or one with a single pixel or a single channel");
    }
    out = {std::max(out.height, b.height), std::max(out.width, b.width), std::max(out.channels, b.channels)};
  }
  return out;
}

std::string onnx_fold(const OnnxContext& o, const char* operation, const std::vector<Shape>& shapes) {
  std::string result = o.image(o.x, o.in);
  for (size_t i = 1; i < shapes.size(); ++i) result = o.node(operation, {result, o.image(o.inputs[i], shapes[i])});
  return o.from_image(result);
}

class Add final : public Layer {
 public:
  explicit Add(const LayerSpec& spec) : shapes_(spec.shapes), out_(broadcast_shape(spec)) {}

  Shape output(const Shape&) const override { return out_; }
  LayerTraits traits(const Shape& in) const override {
    return {.curvature = Curvature::kNone, .computes = Computes::kSum, .in_place = in == out_, .discards_inputs = true};
  }
  void forward(const LayerContext& c) const override {
    const bool is_in_place = c.y.data == c.x.data;  // Then y already holds the first input.
    for (size_t i = is_in_place ? 1 : 0; i < c.inputs.size(); ++i) c.math().run(c.y, c.inputs[i], /*accumulate=*/i > 0);
  }
  void backward(const LayerContext& c) const override {
    for (const Tensor& dx : c.dinputs)
      if (dx && dx.data != c.dy.data) c.math().assign(dx, c.dy);
  }
  std::string to_onnx(const OnnxContext& o) const override { return onnx_fold(o, "Add", shapes_); }

 private:
  std::vector<Shape> shapes_;
  Shape out_;
};

class Mul final : public BilinearLayer {
 public:
  explicit Mul(const LayerSpec& spec) : shapes_(spec.shapes), out_(broadcast_shape(spec)) {}

  Shape output(const Shape&) const override { return out_; }
  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = BilinearLayer::traits(in);
    traits.computes = Computes::kProduct;
    traits.is_cheap = true;
    return traits;
  }

  void backward(const LayerContext& c) const override {
    for (const size_t i : {0, 1})
      if (c.dinputs[i]) c.math().assign(c.dinputs[i], c.dy * c.inputs[1 - i]);
  }
  std::string to_onnx(const OnnxContext& o) const override { return onnx_fold(o, "Mul", shapes_); }

 private:
  void product(const LayerContext& c, const Tensor& a, const Tensor& b, bool accumulate) const override {
    c.math().run(c.y, a * b, accumulate);
  }

  std::vector<Shape> shapes_;
  Shape out_;
};

class Cat final : public Layer {
 public:
  explicit Cat(const LayerSpec& spec) {
    for (size_t i = 0; i < spec.shapes.size(); ++i) {
      if (spec.shapes[i].height != spec.in.height || spec.shapes[i].width != spec.in.width)
        fail_shapes(spec, 0, i, "the same height and width");
      begin_.push_back(begin_.back() + spec.shapes[i].channels);
    }
  }

  Shape output(const Shape& in) const override { return {in.height, in.width, begin_.back()}; }
  LayerTraits traits(const Shape&) const override {
    return {
        .curvature = Curvature::kNone, .computes = Computes::kConcatenation, .discards_inputs = true, .is_cheap = true};
  }
  void forward(const LayerContext& c) const override {
    for (size_t i = 0; i < c.inputs.size(); ++i) c.math().assign(part(c.y, i), c.inputs[i]);
  }
  void backward(const LayerContext& c) const override {
    for (size_t i = 0; i < c.inputs.size(); ++i)
      if (c.dinputs[i]) c.math().assign(c.dinputs[i], part(c.dy, i));
  }
  std::string to_onnx(const OnnxContext& o) const override { return o.node("Concat", o.inputs, {{"axis", 1}}); }

 private:
  /// Returns the channels of `concatenated` that belong to an input.
  View part(const View& concatenated, size_t input) const {
    return concatenated.narrow(3, begin_[input], begin_[input + 1] - begin_[input]);
  }

  std::vector<int64_t> begin_{0};  // first channel of each input, then the total
};

/// Adds the layers of body(x) + shortcut(x) to `graph`, and returns the sum.
GraphBuilder::Value expand_residual(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& x,
                                    GraphBuilder& graph) {
  if (const auto body = spec.lists.find("body"); body == spec.lists.end() || body->second.empty())
    fail(ErrorCode::kUsage, "{} needs \"body\", a list of layers", spec.where);
  const GraphBuilder::Value body = graph.add_list(spec, "body", x[0]);
  const GraphBuilder::Value shortcut = graph.add_list(spec, "shortcut", x[0]);
  LayerSpec sum = spec;
  sum.in = graph.shape(body);
  sum.shapes = {sum.in, graph.shape(shortcut)};
  if (sum.shapes[0] != sum.shapes[1]) fail_shapes(sum, 0, 1, "the same shape");
  return graph.add(sum, make_layer<Add>(sum), {body, shortcut});
}

const LayerRegistration add_registration{
    {.name = "add",
     .description = "Adds two or more inputs or branches. One with a single pixel or a single channel is broadcast.",
     .make = make_layer<Add>,
     .list_keys = {"branches"},
     .example = R"({layer = "add", branches = [[], ["tanh"]]})",
     .torch = "x + x.tanh()",
     .inputs = LayerKind::kSeveral}};
const LayerRegistration mul_registration{
    {.name = "mul",
     .description = "Multiplies two inputs or branches element-wise, as squeeze-and-excitation and skip-layer "
                    "excitation do. One with a single pixel or a single channel is broadcast.",
     .make = make_layer<Mul>,
     .list_keys = {"branches"},
     .example = R"({layer = "mul", branches = [[], ["adaptive_avg_pool2d 1", "sigmoid"]]})",
     .torch = "x * F.adaptive_avg_pool2d(x, 1).sigmoid()",
     .inputs = 2}};
const LayerRegistration cat_registration{
    {.name = "cat",
     .description = "Concatenates two or more inputs or branches along the channels.",
     .make = make_layer<Cat>,
     .list_keys = {"branches"},
     .example = R"({layer = "cat", branches = [[], ["relu"]]})",
     .torch = "torch.cat([x, x.relu()], dim=1)",
     .inputs = LayerKind::kSeveral}};
const LayerRegistration residual_registration{
    {.name = "residual",
     .description = "Computes the residual block body(x) + shortcut(x). Options: body (a list of layers, required), "
                    "shortcut = [] (a list of layers; empty is the identity).",
     .list_keys = {"body", "shortcut"},
     .example = R"({layer = "residual", body = ["relu", "linear 64"]})",
     .torch = "body(x) + shortcut(x)",
     .expand = expand_residual}};

}  // namespace
}  // namespace agon
