// Attention (Vaswani et al. 2017) over the pixels of an image, which are its tokens: softmax(scale q k^T) v for each
// head. It expands into rearrangements, two matrix products and a softmax, so it needs no backward pass of its own.
//   q [R, B, H, W, heads * d]   k [R, B, H', W', heads * d]   v [R, B, H', W', heads * e]   y [R, B, H, W, heads * e]
#include <cmath>

#include "engine/nn/layers/bilinear_layer.h"
#include "engine/nn/layers/part_spec.h"
#include "engine/nn/layers/rearrangement.h"

namespace agon {
namespace {

/// Multiplies a [heads, M, K] by b [heads, K, N] or, if `transposed`, by the transpose of b [heads, N, K].
class MatMul final : public BilinearLayer {
 public:
  MatMul(const Shape& b, bool transposed) : b_(b), transposed_(transposed) {}

  Shape output(const Shape& a) const override { return {a.height, a.width, transposed_ ? b_.width : b_.channels}; }
  LayerTraits traits(const Shape& a) const override {
    LayerTraits traits = BilinearLayer::traits(a);
    traits.has_products = true;
    return traits;
  }
  void backward(const LayerContext& c) const override {
    const Tensor& a = c.inputs[0];
    const Tensor& b = c.inputs[1];
    const Tensor& da = c.dinputs[0];
    const Tensor& db = c.dinputs[1];
    if (da) gemm(c, c.dy, false, b, !transposed_, da);
    if (db) gemm(c, transposed_ ? c.dy : a, true, transposed_ ? a : c.dy, false, db);
  }
  std::string to_onnx(const OnnxContext& o) const override {
    std::string b = o.channels_last(o.inputs[1], b_);
    if (transposed_) b = o.node("Transpose", {b}, {{"perm", std::vector<int64_t>{0, 1, 3, 2}}});
    return o.from_channels_last(o.node("MatMul", {o.channels_last(o.x, o.in), b}));
  }

 private:
  void product(const LayerContext& c, const Tensor& a, const Tensor& b, bool accumulate) const override {
    gemm(c, a, false, b, transposed_, c.y, accumulate);
  }
  static void gemm(const LayerContext& c, const Tensor& a, bool transpose_a, const Tensor& b, bool transpose_b,
                   const Tensor& result, bool accumulate = false) {
    c.device.run(ops::BatchedGemm{.replicas = c.replicas,
                                  .batch = c.batch * result.shape.height,
                                  .m = result.shape.width,
                                  .n = result.shape.channels,
                                  .k = transpose_a ? a.shape.width : a.shape.channels,
                                  .transpose_a = transpose_a,
                                  .transpose_b = transpose_b,
                                  .a = a.block(),
                                  .b = b.block(),
                                  .c = result.block(),
                                  .accumulate = accumulate,
                                  .precision = c.precision,
                                  .intra_op = c.intra_op});
  }

  Shape b_;
  bool transposed_;
};

/// Adds the layers of multi-head attention to `graph`, and returns the output. `inputs` holds either the query, the key
/// and the value, or one packed tensor with all three concatenated along the channels.
GraphBuilder::Value attend(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& inputs, GraphBuilder& graph) {
  using Value = GraphBuilder::Value;
  const int64_t heads = spec.integer("num_heads", 1);
  const bool is_packed = inputs.size() == 1;
  const int64_t parts = is_packed ? 3 : 1;      // how many of q, k and v each input holds
  const std::vector<int64_t> swap{0, 2, 1, 3};  // exchanges the axes of the pixels and the heads
  const auto rearrange = [&](Value x, std::vector<Rearrangement::Axis> axes, const Shape& out,
                             Rearrangement::ToOnnx to_onnx) {
    return graph.add(spec, std::make_unique<Rearrangement>(std::move(axes), swap, out, std::move(to_onnx)), {x});
  };
  // Extracts the query (index 0), the key (1) or the value (2) as [heads, pixels, features per head].
  const auto split_heads = [&](int64_t index) {
    const Value x = is_packed ? inputs[0] : inputs[index];
    const Shape shape = graph.shape(x);
    const int64_t pixels = shape.height * shape.width;
    const int64_t channels = shape.channels / parts;
    const int64_t features = channels / heads;
    if (channels % heads != 0)
      fail(ErrorCode::kUsage, "{}: {} channels are not divisible into {} heads", spec.where, channels, heads);
    const int64_t first = is_packed ? index * heads : 0;  // first head of this part within x
    const auto to_onnx = [=](const OnnxContext& o, const std::string& image) {
      // Remember the query's height and width, which the result gets back.
      if (index == 0) o.graph.alias(o.prefix + "/size", o.node("Shape", {image}, {{"start", 2}}));
      const std::string packed = o.node("Reshape", {image, o.integers({0, parts * heads, features, -1})});
      const std::string selected =
          o.node("Slice", {packed, o.integers({first}), o.integers({first + heads}), o.integers({1})});
      return o.node("Transpose", {selected}, {{"perm", swap}});
    };
    return rearrange(x, {{pixels}, {.size = parts * heads, .kept = heads, .begin = first}, {features}},
                     {heads, pixels, features}, to_onnx);
  };
  const auto matmul = [&](Value a, Value b, bool transposed) {
    return graph.add(spec, std::make_unique<MatMul>(graph.shape(b), transposed), {a, b});
  };
  const Value q = split_heads(0);
  const Value k = split_heads(1);
  const Value v = split_heads(2);
  const double scale = spec.number("scale", 1 / std::sqrt(static_cast<double>(graph.shape(q).channels)));
  const Value weights = graph.add(part_of(spec, "softmax", {{"scale", scale}}), {matmul(q, k, /*transposed=*/true)});
  const Value y = matmul(weights, v, /*transposed=*/false);
  const Shape shape = graph.shape(y);
  // Concatenate the heads along the channels again.
  const auto to_onnx = [swap](const OnnxContext& o, const std::string& x) {
    const std::string sizes = o.node("Concat", {o.integers({0, o.out.channels}), o.prefix + "/size"}, {{"axis", 0}});
    return o.node("Reshape", {o.node("Transpose", {x}, {{"perm", swap}}), sizes});
  };
  return rearrange(y, {{heads}, {shape.width}, {shape.channels}},
                   {spec.in.height, spec.in.width, heads * shape.channels}, to_onnx);
}

GraphBuilder::Value expand_dot_product_attention(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& inputs,
                                                 GraphBuilder& graph) {
  const Shape& q = spec.shapes[0];
  const Shape& k = spec.shapes[1];
  const Shape& v = spec.shapes[2];
  if (q.channels != k.channels)
    fail(ErrorCode::kUsage, "{}: the query has {}, but the key has {}; expected the same number of channels",
         spec.where, q.text(), k.text());
  if (k.height * k.width != v.height * v.width)
    fail(ErrorCode::kUsage, "{}: the key has {}, but the value has {}; expected the same number of pixels", spec.where,
         k.text(), v.text());
  return attend(spec, inputs, graph);
}

/// Adds self-attention as in nn.MultiheadAttention: a linear layer to packed q, k and v, attention, and a linear layer.
GraphBuilder::Value expand_multihead_attention(const LayerSpec& spec, const std::vector<GraphBuilder::Value>& inputs,
                                               GraphBuilder& graph) {
  const auto project = [&](GraphBuilder::Value x, double factor, const char* prefix) {
    const std::map<std::string, double> numbers{{"out_features", factor * static_cast<double>(spec.in.channels)},
                                                {"bias", spec.flag("bias", true)},
                                                {"channels_last", true}};
    return graph.add(part_of(spec, "linear", numbers, prefix), {x});
  };
  return project(attend(spec, {project(inputs[0], 3, "in_proj_")}, graph), 1, "out_proj.");
}

const LayerRegistration dot_product_attention_registration{
    {.name = "scaled_dot_product_attention",
     .numbers = {"num_heads", "scale"},
     .description = "Applies attention to three inputs or branches, the query, the key and the value, whose pixels are "
                    "the tokens. Options: num_heads = 1, scale = 1 / sqrt(channels per head).",
     .list_keys = {"branches"},
     .example = R"({layer = "scaled_dot_product_attention", branches = [[], ["tanh"], []]})",
     .torch = "F.scaled_dot_product_attention(x, x.tanh(), x), on [N, heads, pixels, channels]",
     .inputs = 3,
     .expand = expand_dot_product_attention}};
const LayerRegistration multihead_attention_registration{
    {.name = "multihead_attention",
     .numbers = {"num_heads", "bias"},
     .description = "Applies multi-head self-attention, with its input and output projections, to the pixels of an "
                    "image. Options: num_heads = 1, bias = true.",
     .example = R"("multihead_attention 2")",
     .torch = "nn.MultiheadAttention(channels, 2, batch_first=True)(x, x, x)[0], on [N, pixels, channels]",
     .expand = expand_multihead_attention}};

}  // namespace
}  // namespace agon
