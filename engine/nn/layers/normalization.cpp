// Batch, conditional batch, layer and group normalization. Batch statistics are computed per replica and per group of
// the batch.
#include "engine/nn/layer.h"

namespace agon {
namespace {

class BatchNorm : public Layer {
 public:
  BatchNorm(float momentum, float epsilon) : momentum_(momentum), epsilon_(epsilon) {}

  Shape output(const Shape& in) const override { return in; }
  std::vector<Parameter> parameters(const Shape& in) const override {
    const int64_t c = in.channels;
    return {{"weight", Parameter::Role::kGain, {c}, {0}, c, c},
            {"bias", Parameter::Role::kShift, {c}, {0}, c, c},
            {"running_mean", Parameter::Role::kRunningMean, {c}, {0}, c, c},
            {"running_var", Parameter::Role::kRunningVar, {c}, {0}, c, c}};
  }
  int64_t saved_floats(const Shape& in, int64_t, int64_t groups) const override { return groups * 2 * in.channels; }
  bool uses_batch_statistics() const override { return true; }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    return graph.node("BatchNormalization",
                      {x, prefix + "weight", prefix + "bias", prefix + "running_mean", prefix + "running_var"},
                      {{"epsilon", epsilon_}});
  }

  void forward(const LayerContext& c) const override { normalize(c, c.y.block(), c.parameters[0], c.parameters[1]); }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    if (param_grads || c.dx)
      differentiate(c, c.dy.block(), c.parameters[0], param_grads ? c.gradients[0] : StridedPtr<float>{},
                    param_grads ? c.gradients[1] : StridedPtr<float>{});
  }

 protected:
  void normalize(const LayerContext& c, const StridedPtr<float>& y, const StridedPtr<float>& gamma,
                 const StridedPtr<float>& beta) const {
    const int64_t groups = c.training ? c.groups : 1;
    c.device.run(ops::BatchNorm{.replicas = c.replicas,
                                .groups = groups,
                                .rows = rows(c, groups),
                                .cols = c.x.shape.channels,
                                .x = c.x.block(),
                                .y = y,
                                .gamma = gamma,
                                .beta = beta,
                                .running_mean = c.parameters[2],
                                .running_var = c.parameters[3],
                                .saved = c.saved,
                                .momentum = c.calibration_momentum > 0 ? c.calibration_momentum : momentum_,
                                .epsilon = epsilon_,
                                .training = c.training,
                                .split = c.split});
  }
  void differentiate(const LayerContext& c, const StridedPtr<float>& dy, const StridedPtr<float>& gamma,
                     const StridedPtr<float>& dgamma, const StridedPtr<float>& dbeta) const {
    c.device.run(ops::BatchNormGrad{.replicas = c.replicas,
                                    .groups = c.groups,
                                    .rows = rows(c, c.groups),
                                    .cols = c.x.shape.channels,
                                    .x = c.x.block(),
                                    .dy = dy,
                                    .gamma = gamma,
                                    .saved = c.saved,
                                    .dx = c.dx.block(),
                                    .dgamma = dgamma,
                                    .dbeta = dbeta,
                                    .split = c.split});
  }
  static int64_t rows(const LayerContext& c, int64_t groups) {
    return c.batch / groups * c.x.shape.height * c.x.shape.width;
  }

  float momentum_, epsilon_;
};

/// Computes y = norm(x) * gain[label] + shift[label].
///   x, y [R, B, H, W, C]   gain, shift [R, classes, C]
class ConditionalBatchNorm final : public BatchNorm {
 public:
  ConditionalBatchNorm(int64_t classes, float momentum, float epsilon)
      : BatchNorm(momentum, epsilon), classes_(classes) {}

  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list = BatchNorm::parameters(in);
    list[0].name = "gain.weight";
    list[1].name = "shift.weight";
    for (size_t i : {0, 1}) {
      list[i].dims = {classes_, in.channels};
      list[i].to_torch = {0, 1};
    }
    for (size_t i : {2, 3}) list[i].name = "norm." + list[i].name;
    return list;
  }
  int64_t classes() const override { return classes_; }
  /// Reserves the batch statistics and norm(x).
  int64_t saved_floats(const Shape& in, int64_t batch, int64_t groups) const override {
    return BatchNorm::saved_floats(in, batch, groups) + batch * in.size();
  }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix,
                      const Shape& in) const override {
    const std::vector<float> ones(in.channels, 1.f), zeros(ones.size());
    const std::string shape = graph.constant(prefix + "shape", in.flat() ? std::vector<int64_t>{-1, in.channels}
                                                                         : std::vector<int64_t>{-1, in.channels, 1, 1});
    const auto lookup = [&](const char* table) {
      return graph.node("Reshape", {graph.node("Gather", {prefix + table, "label"}), shape});
    };
    const std::string normalized = graph.node("BatchNormalization",
                                              {x, graph.constant(prefix + "ones", {in.channels}, ones),
                                               graph.constant(prefix + "zeros", {in.channels}, zeros),
                                               prefix + "norm.running_mean", prefix + "norm.running_var"},
                                              {{"epsilon", epsilon_}});
    return graph.node("Add", {graph.node("Mul", {normalized, lookup("gain.weight")}), lookup("shift.weight")});
  }

  void forward(const LayerContext& c) const override {
    normalize(c, normalized(c), {}, {});
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = rows(c, 1),
                                .cols = c.x.shape.channels,
                                .classes = classes_,
                                .labels = c.labels,
                                .table = c.parameters[0],
                                .x = normalized(c),
                                .y = c.y.block(),
                                .split = c.split,
                                .pixels = rows(c, c.batch),
                                .shift = c.parameters[1]});
  }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    if (!param_grads && !c.dx) return;
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = rows(c, 1),
                                    .cols = c.x.shape.channels,
                                    .classes = classes_,
                                    .labels = c.labels,
                                    .table = c.parameters[0],
                                    .x = normalized(c),
                                    .dy = c.dy.block(),
                                    .dtable = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dx = c.dx.block(),
                                    .split = c.split,
                                    .pixels = rows(c, c.batch),
                                    .dshift = param_grads ? c.gradients[1] : StridedPtr<float>{}});
    if (c.dx) differentiate(c, c.dx.block(), {}, {}, {});
  }

 private:
  StridedPtr<float> normalized(const LayerContext& c) const {
    return {c.saved.data + BatchNorm::saved_floats(c.x.shape, c.batch, c.groups), c.saved.stride};
  }

  int64_t classes_;
};

class LayerNorm final : public Layer {
 public:
  explicit LayerNorm(float epsilon) : epsilon_(epsilon) {}

  Shape output(const Shape& in) const override { return in; }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"weight", Parameter::Role::kGain, {in.channels}, {0}, in.channels, in.channels},
            {"bias", Parameter::Role::kShift, {in.channels}, {0}, in.channels, in.channels}};
  }
  int64_t saved_floats(const Shape& in, int64_t batch, int64_t) const override {
    return 2 * batch * in.height * in.width;
  }
  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix,
                      const Shape& in) const override {
    const auto permute = [&](const std::string& from, const std::vector<int64_t>& order) {  // NCHW <-> NHWC
      return in.flat() ? from : graph.node("Transpose", {from}, {{"perm", order}});
    };
    return permute(graph.node("LayerNormalization", {permute(x, {0, 2, 3, 1}), prefix + "weight", prefix + "bias"},
                              {{"axis", -1}, {"epsilon", epsilon_}}),
                   {0, 3, 1, 2});
  }
  void forward(const LayerContext& c) const override {
    c.device.run(ops::LayerNorm{.replicas = c.replicas,
                                .rows = rows(c),
                                .cols = c.x.shape.channels,
                                .x = c.x.block(),
                                .y = c.y.block(),
                                .gamma = c.parameters[0],
                                .beta = c.parameters[1],
                                .saved = c.saved,
                                .epsilon = epsilon_,
                                .split = c.split});
  }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    if (!param_grads && !c.dx) return;
    c.device.run(ops::LayerNormGrad{.replicas = c.replicas,
                                    .rows = rows(c),
                                    .cols = c.x.shape.channels,
                                    .x = c.x.block(),
                                    .dy = c.dy.block(),
                                    .gamma = c.parameters[0],
                                    .saved = c.saved,
                                    .dx = c.dx.block(),
                                    .dgamma = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dbeta = param_grads ? c.gradients[1] : StridedPtr<float>{},
                                    .split = c.split});
  }

 private:
  static int64_t rows(const LayerContext& c) { return c.batch * c.x.shape.height * c.x.shape.width; }
  float epsilon_;
};

/// Normalizes each group of channels of each sample (Wu & He 2018). With the channels first, a group is one row of
/// ops::LayerNorm. The gain and shift are an ops::Embedding with a single class.
///   x, y [R, B, H, W, C]   weight, bias [R, C]
class GroupNorm final : public Layer {
 public:
  GroupNorm(const LayerSpec& spec, float epsilon)
      : in_(spec.in), groups_(spec.integer("groups", 1)), epsilon_(epsilon) {
    if (in_.channels % groups_ != 0)
      fail(ErrorCode::kUsage, "{}: {} channels are not divisible into {} groups", spec.where, in_.channels, groups_);
  }

  Shape output(const Shape& in) const override { return in; }
  std::vector<Parameter> parameters(const Shape& in) const override { return LayerNorm(epsilon_).parameters(in); }
  int64_t saved_floats(const Shape&, int64_t batch, int64_t) const override {
    return 2 * batch * (in_.size() + groups_) + 2 * cols() + batch;
  }
  int64_t scratch_floats(int64_t batch, int64_t) const override { return 2 * batch * in_.size(); }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    const auto reshape = [&](const std::string& value, const char* name, std::vector<int64_t> shape) {
      if (in_.flat() && shape.size() == 4) shape.resize(2);
      return graph.node("Reshape", {value, graph.constant(prefix + name, shape)});
    };
    const std::string normalized = graph.node(
        "LayerNormalization",
        {reshape(x, "rows", {-1, cols()}), graph.constant(prefix + "ones", {cols()}, std::vector<float>(cols(), 1)),
         graph.constant(prefix + "zeros", {cols()}, std::vector<float>(cols()))},
        {{"axis", -1}, {"epsilon", epsilon_}});
    const std::string scaled =
        graph.node("Mul", {reshape(normalized, "shape", {-1, in_.channels, in_.height, in_.width}),
                           reshape(prefix + "weight", "weight_shape", {1, in_.channels, 1, 1})});
    return graph.node("Add", {scaled, reshape(prefix + "bias", "bias_shape", {1, in_.channels, 1, 1})});
  }

  void forward(const LayerContext& c) const override {
    const Saved s = saved(c);
    c.device.run(ops::Fill{c.replicas, cols(), s.ones, 1.f});
    c.device.run(ops::Fill{c.replicas, std::max(cols(), c.batch), s.zeros});
    c.device.run(ops::Transpose{c.replicas, c.batch, pixels(), in_.channels, c.x.block(), s.x, c.split});
    c.device.run(ops::LayerNorm{.replicas = c.replicas,
                                .rows = c.batch * groups_,
                                .cols = cols(),
                                .x = s.x,
                                .y = c.y.block(),
                                .gamma = s.ones,
                                .beta = s.zeros,
                                .saved = s.statistics,
                                .epsilon = epsilon_,
                                .split = c.split});
    c.device.run(ops::Transpose{c.replicas, c.batch, in_.channels, pixels(), c.y.block(), s.normalized, c.split});
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = c.batch * pixels(),
                                .cols = in_.channels,
                                .classes = 1,
                                .labels = s.labels(),
                                .table = c.parameters[0],
                                .x = s.normalized,
                                .y = c.y.block(),
                                .split = c.split,
                                .pixels = pixels(),
                                .shift = c.parameters[1]});
  }

  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    if (!param_grads && !c.dx) return;
    const Saved s = saved(c);
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = c.batch * pixels(),
                                    .cols = in_.channels,
                                    .classes = 1,
                                    .labels = s.labels(),
                                    .table = c.parameters[0],
                                    .x = s.normalized,
                                    .dy = c.dy.block(),
                                    .dtable = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dx = c.dx.block(),
                                    .split = c.split,
                                    .pixels = pixels(),
                                    .dshift = param_grads ? c.gradients[1] : StridedPtr<float>{}});
    if (!c.dx) return;
    const StridedPtr<float> dy = c.scratch, dx{dy.data + c.batch * in_.size(), dy.stride};  // [R, B, C, H, W]
    c.device.run(ops::Transpose{c.replicas, c.batch, pixels(), in_.channels, c.dx.block(), dy, c.split});
    c.device.run(ops::LayerNormGrad{.replicas = c.replicas,
                                    .rows = c.batch * groups_,
                                    .cols = cols(),
                                    .x = s.x,
                                    .dy = dy,
                                    .gamma = s.ones,
                                    .saved = s.statistics,
                                    .dx = dx,
                                    .split = c.split});
    c.device.run(ops::Transpose{c.replicas, c.batch, in_.channels, pixels(), dx, c.dx.block(), c.split});
  }

 private:
  /// Describes the layout of LayerContext::saved.
  struct Saved {
    StridedPtr<float> x;           // [R, B, C, H, W]
    StridedPtr<float> normalized;  // [R, B, H, W, C]
    StridedPtr<float> statistics;  // [R, B, groups, 2]
    StridedPtr<float> ones;        // [R, cols()]
    StridedPtr<float> zeros;       // [R, max(cols(), B)]

    StridedPtr<const int32_t> labels() const { return {reinterpret_cast<const int32_t*>(zeros.data), zeros.stride}; }
  };
  Saved saved(const LayerContext& c) const {
    const auto at = [&](int64_t offset) { return StridedPtr<float>{c.saved.data + offset, c.saved.stride}; };
    const int64_t size = c.batch * in_.size(), ones = 2 * (size + c.batch * groups_);
    return {at(0), at(size), at(2 * size), at(ones), at(ones + cols())};
  }
  int64_t pixels() const { return in_.height * in_.width; }
  /// Returns the number of values in a group.
  int64_t cols() const { return in_.size() / groups_; }

  Shape in_;
  int64_t groups_;
  float epsilon_;
};

float epsilon(const LayerSpec& spec) {
  const double value = spec.number("epsilon", 1e-5);
  if (!(value > 0 && value < 1)) fail(ErrorCode::kUsage, "{}: \"epsilon\" is {}, expected 0 to 1", spec.where, value);
  return static_cast<float>(value);
}

float momentum(const LayerSpec& spec) {
  const double value = spec.number("momentum", 0.1);
  if (!(value >= 0 && value <= 1))
    fail(ErrorCode::kUsage, "{}: \"momentum\" is {}, expected 0 to 1", spec.where, value);
  return static_cast<float>(value);
}

const LayerRegistration batch_norm{
    {"batch_norm",
     {"momentum", "epsilon"},
     "Applies batch normalization per channel; real and generated samples have separate batch statistics. "
     "Options: momentum = 0.1, epsilon = 1e-5.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<BatchNorm>(momentum(spec), epsilon(spec));
     },
     {},
     R"("batch_norm")",
     "nn.BatchNorm2d(channels)"}};
const LayerRegistration conditional_batch_norm{
    {"conditional_batch_norm",
     {"classes", "momentum", "epsilon"},
     "Applies batch normalization with a learned gain and shift for each class. Options: classes (required), "
     "momentum = 0.1, epsilon = 1e-5.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<ConditionalBatchNorm>(spec.integer("classes", 1), momentum(spec), epsilon(spec));
     },
     {},
     R"("conditional_batch_norm 10")",
     "norm(x) * gain(label) + shift(label): nn.BatchNorm2d(channels, affine=False), nn.Embedding(10, channels); "
     "gains start at 1, shifts at 0"}};
const LayerRegistration group_norm{
    {"group_norm",
     {"groups", "epsilon"},
     "Applies group normalization over the pixels and a group of channels of each sample; unlike batch_norm, it works "
     "with DP-SGD. Options: groups (required; divides the channels), epsilon = 1e-5.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<GroupNorm>(spec, epsilon(spec)); },
     {},
     R"("group_norm 4")",
     "nn.GroupNorm(4, channels)"}};
const LayerRegistration layer_norm{
    {"layer_norm",
     {"epsilon"},
     "Applies layer normalization over the channels of each pixel. Options: epsilon = 1e-5.",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> { return std::make_unique<LayerNorm>(epsilon(spec)); },
     {},
     R"("layer_norm")",
     "nn.LayerNorm(channels), channels last"}};

}  // namespace
}  // namespace agon
