// Layers of second moments (Karras et al. 2018): pixel normalization and minibatch standard deviation. Both consist of
// means, products and powers, and so inherit their second derivatives.
#include <numeric>

#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/part_spec.h"
#include "engine/nn/layers/pointwise.h"

namespace agon {
namespace {

using Value = GraphBuilder::Value;

constexpr float kEpsilon = 1e-8f;

/// Replaces each value with `factor` times the mean over some axes, plus `offset`.
class Mean final : public Layer {
 public:
  struct Options {
    int64_t group_size = 1;      // maximum number of samples to average over
    bool over_pixels = false;    // averages over the pixels, and repeats the mean in each
    bool over_channels = false;  // averages over the channels, leaving one
    float factor = 1;
    float offset = 0;
  };

  explicit Mean(const Options& options) : options_(options) {}

  Shape output(const Shape& in) const override {
    return {in.height, in.width, options_.over_channels ? 1 : in.channels};
  }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kNone, .mixes_samples = options_.group_size > 1, .discards_inputs = true};
  }

  void forward(const LayerContext& c) const override {
    c.device.run(ops::Fill{c.replicas, c.y.size_per_replica(), c.y.block(), options_.offset});
    c.math().add(grouped(c, c.y), mean(c, c.x));
  }
  void jvp(const LayerContext& c) const override { c.math().assign(grouped(c, c.y), mean(c, c.x)); }
  void backward(const LayerContext& c) const override { c.math().assign(grouped(c, c.dx), mean(c, c.dy)); }

  /// Splits the batch into groups, averages, and broadcasts each mean back to the samples of its group.
  std::string to_onnx(const OnnxContext& o) const override {
    const std::string x = o.image(o.x, o.in);
    std::vector<int64_t> axes{0};  // of [group, groups, C, H, W]
    if (options_.over_channels) axes.push_back(2);
    if (options_.over_pixels) axes.insert(axes.end(), {3, 4});
    const auto concatenated = [&](const std::vector<std::string>& lists) {
      return o.node("Concat", lists, {{"axis", 0}});
    };
    const std::string group = onnx_group_size(o);
    const std::string pixels = o.node("Shape", {x}, {{"start", 2}});
    const std::string sample = concatenated({o.integers({o.out.channels}), pixels});
    const std::string groups = o.node("Reshape", {x, concatenated({group, o.integers({-1, o.in.channels}), pixels})});
    const std::string means =
        o.node("Mul", {o.node("ReduceMean", {groups}, {{"axes", axes}}), o.floats({options_.factor})});
    const std::string expanded = o.node("Expand", {o.node("Add", {means, o.floats({options_.offset})}),
                                                   concatenated({group, o.integers({1}), sample})});
    return o.from_image(o.node("Reshape", {expanded, concatenated({o.integers({-1}), sample})}));
  }

 private:
  /// Returns the largest divisor of the batch that is at most Options::group_size.
  int64_t group_size(int64_t batch) const {
    int64_t size = std::min(options_.group_size, batch);
    while (batch % size != 0) --size;
    return size;
  }
  /// Computes group_size() with ONNX nodes, because the batch size is unknown at export.
  std::string onnx_group_size(const OnnxContext& o) const {
    constexpr int64_t kInt64 = 7;  // TensorProto.DataType
    std::vector<int64_t> sizes(options_.group_size);
    std::iota(sizes.begin(), sizes.end(), 1);
    const std::string candidates = o.integers(sizes);
    const std::string batch = o.node("Shape", {o.x}, {{"end", 1}});
    const std::string divides = o.node("Equal", {o.node("Mod", {batch, candidates}), o.integers({0})});
    return o.node("ReduceMax", {o.node("Mul", {candidates, o.node("Cast", {divides}, {{"to", kInt64}})})});
  }

  /// Returns `x` as [parts of the batch, members of a group, groups, pixels, C]. As in StyleGAN2, the members are
  /// evenly spaced in the batch.
  View grouped(const LayerContext& c, const Tensor& x) const {
    const int64_t batch = c.batch / c.groups;
    const int64_t size = group_size(batch);
    return {x.block(), {c.groups, size, batch / size, x.shape.height * x.shape.width, x.shape.channels}};
  }
  /// Returns `factor` times the mean of `x`. The divisor always comes from the input's shape, so the backward pass can
  /// apply this function to dy.
  Factor mean(const LayerContext& c, const Tensor& x) const {
    const std::vector<int64_t> sizes = grouped(c, c.x).sizes;
    const int64_t batch_parts = sizes[0];
    const int64_t members = sizes[1];
    const int64_t groups = sizes[2];
    const int64_t in_pixels = sizes[3];
    const int64_t in_channels = sizes[4];
    const int64_t pixels = options_.over_pixels ? 1 : in_pixels;
    const int64_t channels = options_.over_channels ? 1 : in_channels;
    const int64_t terms = members * (in_pixels / pixels) * (in_channels / channels);
    const View sums = c.math().evaluate({batch_parts, 1, groups, pixels, channels}, grouped(c, x));
    return options_.factor / static_cast<float>(terms) * Factor(sums);
  }

  Options options_;
};

/// Adds the elementary layers into which the layer `spec` expands.
struct Parts {
  Value mean(Value x, const Mean::Options& options) const {
    return graph.add(spec, std::make_unique<Mean>(options), {x});
  }
  Value apply(Function function, Value x) const { return graph.add(spec, make_pointwise(function), {x}); }
  Value merge(const char* type, Value first, Value second) const {
    return graph.add(part_of(spec, type), {first, second});
  }

  const LayerSpec& spec;
  GraphBuilder& graph;
};

Value expand_pixel_norm(const LayerSpec& spec, const std::vector<Value>& inputs, GraphBuilder& graph) {
  const Parts parts{spec, graph};
  const Value x = inputs[0];
  const Value mean_square = parts.mean(parts.merge("mul", x, x), {.over_channels = true, .offset = kEpsilon});
  return parts.merge("mul", x, parts.apply(Function::kRsqrt, mean_square));
}

/// Adds the layers that compute each value's standard deviation within a group of samples, average it over the pixels
/// and channels, and append it as one channel.
Value expand_minibatch_stddev(const LayerSpec& spec, const std::vector<Value>& inputs, GraphBuilder& graph) {
  const Parts parts{spec, graph};
  const int64_t size = spec.integer("group_size", 4, 2);
  constexpr int64_t kMaxSize = 4096;
  if (size > kMaxSize)
    fail(ErrorCode::kUsage, "{}: \"group_size\" is {}, expected at most {}", spec.where, size, kMaxSize);
  const Value x = inputs[0];
  const Value centered = parts.merge("add", parts.mean(x, {.group_size = size, .factor = -1}), x);
  const Value variance = parts.mean(parts.merge("mul", centered, centered), {.group_size = size, .offset = kEpsilon});
  const Value stddev = parts.apply(Function::kSqrt, variance);
  return parts.merge("cat", x, parts.mean(stddev, {.over_pixels = true, .over_channels = true}));
}

const LayerRegistration pixel_norm_registration{
    {.name = "pixel_norm",
     .description = "Divides the channels of each pixel by their root mean square (Karras et al. 2018).",
     .example = R"("pixel_norm")",
     .torch = "x * (x.square().mean(1, keepdim=True) + 1e-8).rsqrt()",
     .expand = expand_pixel_norm}};
const LayerRegistration minibatch_stddev_registration{
    {.name = "minibatch_stddev",
     .numbers = {"group_size"},
     .description = "Appends a channel with the standard deviation within a group of samples, averaged over all "
                    "features (Karras et al. 2018), also in evaluation. Options: group_size = 4 (samples; the largest "
                    "divisor of the batch size up to this is used).",
     .example = R"("minibatch_stddev")",
     .torch = "see MinibatchStdLayer of StyleGAN2",
     .expand = expand_minibatch_stddev}};

}  // namespace
}  // namespace agon
