// Batch, conditional batch, domain-specific batch, layer, group and instance normalization. Batch statistics are
// computed per replica and per group of the batch.
#include <cmath>

#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

/// Returns a temporary array in which every element is `value`.
View filled(const LayerContext& c, const std::vector<int64_t>& sizes, float value) {
  const View values = c.math().temporary(sizes);
  c.device.run(ops::Fill{c.replicas, values.sizes[0] * values.strides[0], values.data, value});
  return values;
}

/// Implements the second-order rule of y = gain h + shift, where h = (x - mean) s and s = 1 / sqrt(var + eps).
/// With m() the mean over the values that share their statistics, the Jacobian of h is symmetric:
///   J v = s (v - m(v) - h m(v h))
class Normalization : public Layer {
 public:
  Shape output(const Shape& in) const override { return in; }
  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kCurved}; }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"weight", Parameter::Role::kGain, {in.channels}}, {"bias", Parameter::Role::kShift, {in.channels}}};
  }

  void jvp(const LayerContext& c) const override {
    const Tensor tangent = c.math().temporary_like(c.x);
    Jacobian(c, statistics(*c.primal)).multiply(c.x, tangent);
    apply_gain(c, tangent, c.y);
  }

  /// Backpropagates through jvp(). With the normalized input h, its tangent t = J c.x, u = gain dy, the inverse
  /// standard deviation s and the mean m(), the primal input's gradient is -s (h m(u t) + (J u) m(c.x h) + t m(u h)).
  void double_backward(const LayerContext& c) const override {
    const Math math = c.math();
    const Jacobian J(c, statistics(*c.primal));
    const Tensor t = math.temporary_like(c.x);
    const Tensor u = math.temporary_like(c.x);
    const View xh = J.multiply(c.x, t);
    if (!c.gradients.empty()) gain_gradient(c, t);
    if (!c.dx) return;
    apply_gain(c, c.dy, u);
    const View uh = J.multiply(u, c.dx);
    const View curvature = J.view(c.curvature[0]);
    math.assign(curvature, J.h * J.mean(J.view(u) * J.view(t)));
    math.add(curvature, J.view(c.dx) * xh);
    math.add(curvature, J.view(t) * uh);
    math.assign(curvature, -1 * Factor(curvature) * J.statistics.inverse_std);
  }

 protected:
  explicit Normalization(const LayerSpec& spec) : epsilon_(static_cast<float>(spec.number("eps", 1e-5))) {
    if (const double value = spec.number("eps", 1e-5); !(value > 0 && value < 1))
      fail(ErrorCode::kUsage, "{}: \"eps\" is {}, expected 0 to 1", spec.where, value);
  }

  /// Describes the statistics that a forward pass has saved.
  struct Statistics {
    /// Takes the `sizes` as which x is viewed. `saved` holds the mean at index 0 of `axis` and the inverse standard
    /// deviation at index 1; each of them broadcasts to `sizes`.
    Statistics(std::vector<int64_t> sizes, const View& saved, size_t axis)
        : sizes(std::move(sizes)), mean(saved.narrow(axis, 0, 1)), inverse_std(saved.narrow(axis, 1, 1)) {}

    std::vector<int64_t> sizes;
    View mean;
    View inverse_std;
  };
  virtual Statistics statistics(const LayerContext& c) const = 0;
  /// Computes to = gain from.
  virtual void apply_gain(const LayerContext& c, const Tensor& from, const Tensor& to) const {
    c.math().assign(to, from * View(c.parameters[0], {to.shape.channels}));
  }
  /// Computes the gradient of <c.dy, gain h> with respect to the gain.
  virtual void gain_gradient(const LayerContext& c, const Tensor& h) const {
    c.math().assign({c.gradients[0], {h.shape.channels}}, c.dy * h);
  }

  float epsilon_;

 private:
  /// Multiplies vectors by the Jacobian J of the normalized input h, at the primal input.
  struct Jacobian {
    Jacobian(const LayerContext& c, Statistics saved) : math(c.math()), statistics(std::move(saved)) {
      h = math.evaluate(statistics.sizes, view(c.primal->x));
      math.add(h, -1 * Factor(statistics.mean));
      math.assign(h, h * statistics.inverse_std);
    }
    View view(const Tensor& t) const { return {t.block(), statistics.sizes}; }
    View mean(Product values) const {
      for (size_t i = 0; i < h.sizes.size(); ++i)
        values.first.alpha /= static_cast<float>(h.sizes[i] / statistics.mean.sizes[i]);
      return math.evaluate(statistics.mean.sizes, values);
    }
    /// Computes result = J v, and returns m(v h).
    View multiply(const Tensor& v, const Tensor& result) const {
      const View vh = mean(view(v) * h);
      const View y = view(result);
      math.assign(y, view(v));
      math.add(y, -1 * Factor(mean(view(v))));
      math.add(y, -1 * Factor(h) * vh);
      math.assign(y, y * statistics.inverse_std);
      return vh;
    }

    Math math;
    Statistics statistics;
    View h;
  };
};

class BatchNorm : public Normalization {
 public:
  explicit BatchNorm(const LayerSpec& spec)
      : Normalization(spec), momentum_(static_cast<float>(spec.number("momentum", 0.1, 0, 1))) {}

  LayerTraits traits(const Shape&) const override {
    return {
        .curvature = Curvature::kCurved, .batch_statistics = true, .mixes_samples = true, .fuses = Fuses::kActivation};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    const int64_t c = in.channels;
    return {{"weight", Parameter::Role::kGain, {c}, {0}, c, c},
            {"bias", Parameter::Role::kShift, {c}, {0}, c, c},
            {"running_mean", Parameter::Role::kRunningMean, {c}, {0}, c, c},
            {"running_var", Parameter::Role::kRunningVar, {c}, {0}, c, c}};
  }
  int64_t saved_floats(const Shape& in, int64_t, int64_t groups) const override { return groups * 2 * in.channels; }

  std::string to_onnx(const OnnxContext& o) const override {
    return o.node("BatchNormalization",
                  {o.x, o.prefix + "weight", o.prefix + "bias", o.prefix + "running_mean", o.prefix + "running_var"},
                  {{"epsilon", epsilon_}});
  }

  /// Computes the scale [C] and the shift [C] of evaluation mode, for the layer before it.
  void fold(const LayerContext& c) const override {
    const int64_t C = c.y.shape.channels;
    const Math math = c.math();
    const auto parameter = [&](size_t i) { return View(c.parameters[i], {C}); };
    const View scale(c.folded, {C}), shift({c.folded.data + C, c.folded.stride}, {C});
    const View variance = filled(c, {C}, epsilon_);
    math.add(variance, parameter(kRunningVar));
    math.assign(scale, apply(Function::kRsqrt, variance) * parameter(kWeight));
    math.assign(shift, parameter(kBias));
    math.add(shift, -1 * Factor(parameter(kRunningMean)) * scale);
  }

  void forward(const LayerContext& c) const override { normalize(c, c.y.block(), c.parameters[0], c.parameters[1]); }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    c.multiply(c.dy, c.dy_factor);
    differentiate(c, c.dy.block(), c.parameters[0], param_grads ? c.gradients[0] : StridedPtr<float>{},
                  param_grads ? c.gradients[1] : StridedPtr<float>{});
  }

 protected:
  // Indices into LayerContext::parameters.
  static constexpr size_t kWeight = 0;
  static constexpr size_t kBias = 1;
  static constexpr size_t kRunningMean = 2;
  static constexpr size_t kRunningVar = 3;

  /// Queues batch normalization of c.x into `y`, with the scale `gamma` and the shift `beta`, which may be null.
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
                                .running_mean = c.parameters[kRunningMean],
                                .running_var = c.parameters[kRunningVar],
                                .saved = c.saved,
                                .momentum = c.calibration_momentum > 0 ? c.calibration_momentum : momentum_,
                                .epsilon = epsilon_,
                                .training = c.training,
                                .intra_op = c.intra_op,
                                .activation = c.epilogue.activation,
                                .slope = c.epilogue.slope});
  }
  /// Queues the backward pass of normalize(). In evaluation mode the statistics are constants, so it only scales dy.
  void differentiate(const LayerContext& c, const StridedPtr<float>& dy, const StridedPtr<float>& gamma,
                     const StridedPtr<float>& dgamma, const StridedPtr<float>& dbeta) const {
    if (!c.training) return scale(c, {dy.data, c.replicas, c.batch, c.x.shape, dy.stride}, gamma, c.dx);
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
                                    .intra_op = c.intra_op});
  }
  /// Applies the Jacobian for the running statistics: to = gamma / sqrt(running_var + eps) from. `gamma` may be null.
  void scale(const LayerContext& c, const Tensor& from, const StridedPtr<float>& gamma, const Tensor& to) const {
    const Math math = c.math();
    const View factor = math.temporary({to.shape.channels});
    c.device.run(ops::Fill{c.replicas, to.shape.channels, factor.data, epsilon_});
    math.add(factor, View(c.parameters[kRunningVar], factor.sizes));
    math.assign(factor, apply(Function::kRsqrt, factor) * (gamma ? View(gamma, factor.sizes) : View()));
    math.assign(to, from * factor);
  }
  static int64_t pixels_per_sample(const LayerContext& c) { return c.x.shape.height * c.x.shape.width; }
  /// Returns the number of pixels in each of `groups` equal parts of the batch.
  static int64_t rows(const LayerContext& c, int64_t groups) { return c.batch / groups * pixels_per_sample(c); }
  Statistics statistics(const LayerContext& c) const override {
    const int64_t C = c.x.shape.channels;
    return {{c.groups, rows(c, c.groups), C}, View(c.saved, {c.groups, 2, C}), 1};
  }

  float momentum_;
};

/// Applies batch normalization with fixed statistics, which is an affine map.
class FrozenBatchNorm final : public BatchNorm {
 public:
  using BatchNorm::BatchNorm;

  LayerTraits traits(const Shape&) const override { return {.curvature = Curvature::kNone, .in_place = true}; }
  void jvp(const LayerContext& c) const override { scale(c, c.x, c.parameters[0], c.y); }
  void double_backward(const LayerContext& c) const override { backward(c); }
};

/// Applies batch normalization without a gain or a shift.
class PlainBatchNorm final : public BatchNorm {
 public:
  explicit PlainBatchNorm(const LayerSpec& spec) : BatchNorm(spec) {
    if (spec.frozen) fail(ErrorCode::kUsage, "{}: expected \"frozen\" or affine = false, got both", spec.where);
  }

  std::vector<Parameter> parameters(const Shape& in) const override {
    const std::vector<Parameter> affine = BatchNorm::parameters(in);
    return {affine.begin() + 2, affine.end()};  // without the weight and the bias
  }
  std::string to_onnx(const OnnxContext& o) const override {
    const auto constant = [&](float value) { return o.floats(std::vector(o.in.channels, value), {o.in.channels}); };
    return o.node("BatchNormalization",
                  {o.x, constant(1), constant(0), o.prefix + "running_mean", o.prefix + "running_var"},
                  {{"epsilon", epsilon_}});
  }
  void fold(const LayerContext& c) const override { BatchNorm::fold(with_constants(c)); }
  void forward(const LayerContext& c) const override { BatchNorm::forward(with_constants(c)); }
  void backward(const LayerContext& c) const override { BatchNorm::backward(with_constants(c)); }

 private:
  void apply_gain(const LayerContext& c, const Tensor& from, const Tensor& to) const override {
    c.math().assign(to, from);
  }
  void gain_gradient(const LayerContext&, const Tensor&) const override {}
  static LayerContext with_constants(LayerContext c) {
    const int64_t C = c.y.shape.channels;
    c.parameters.insert(c.parameters.begin(), {filled(c, {C}, 1).data, filled(c, {C}, 0).data});
    c.gradients.clear();
    return c;
  }
};

std::unique_ptr<Layer> make_batch_norm(const LayerSpec& spec) {
  if (!spec.flag("affine", true)) return make_layer<PlainBatchNorm>(spec);
  return spec.frozen ? make_layer<FrozenBatchNorm>(spec) : make_layer<BatchNorm>(spec);
}

/// Computes y = norm(x) * gain[label] + shift[label].
///   x, y [R, B, H, W, C]   gain, shift [R, classes, C]
class ConditionalBatchNorm final : public BatchNorm {
 public:
  explicit ConditionalBatchNorm(const LayerSpec& spec) : BatchNorm(spec), classes_(spec.integer("classes")) {
    if (spec.frozen) fail(ErrorCode::kUsage, "{} cannot be frozen", spec.where);
  }

  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list = BatchNorm::parameters(in);
    // The weight and the bias become tables with a row per class. The running statistics move to the module "norm".
    list[kWeight].name = "gain.weight";
    list[kBias].name = "shift.weight";
    for (size_t i : {kWeight, kBias}) {
      list[i].dims = {classes_, in.channels};
      list[i].to_torch = {0, 1};
    }
    for (size_t i : {kRunningMean, kRunningVar}) list[i].name = "norm." + list[i].name;
    return list;
  }
  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = BatchNorm::traits(in);
    traits.classes = classes_;
    traits.fuses = Fuses::kNothing;
    return traits;
  }
  /// Reserves the batch statistics and norm(x).
  int64_t saved_floats(const Shape& in, int64_t batch, int64_t groups) const override {
    return BatchNorm::saved_floats(in, batch, groups) + batch * in.size();
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const int64_t C = o.in.channels;
    const std::string shape = o.in.flat() ? o.integers({-1, C}) : o.integers({-1, C, 1, 1});
    const auto lookup = [&](const char* table) {
      return o.node("Reshape", {o.node("Gather", {o.prefix + table, "label"}), shape});
    };
    const std::string normalized = o.node("BatchNormalization",
                                          {o.x, o.floats(std::vector(C, 1.f), {C}), o.floats(std::vector(C, 0.f), {C}),
                                           o.prefix + "norm.running_mean", o.prefix + "norm.running_var"},
                                          {{"epsilon", epsilon_}});
    return o.node("Add", {o.node("Mul", {normalized, lookup("gain.weight")}), lookup("shift.weight")});
  }

  void forward(const LayerContext& c) const override {
    normalize(c, normalized(c), {}, {});
    embed(c, normalized(c), c.y, c.parameters[1]);
  }
  void backward(const LayerContext& c) const override {
    embed_backward(c, normalized(c), c.dx);
    if (c.dx) differentiate(c, c.dx.block(), {}, {}, {});
  }

 private:
  void apply_gain(const LayerContext& c, const Tensor& from, const Tensor& to) const override {
    embed(c, from.block(), to, {});
  }
  void gain_gradient(const LayerContext& c, const Tensor& h) const override { embed_backward(c, h.block(), {}); }

  /// Computes y = h * gain[label] + shift[label] for the normalized input `h`. `shift` may be null.
  void embed(const LayerContext& c, const StridedPtr<float>& h, const Tensor& y, const StridedPtr<float>& shift) const {
    c.device.run(ops::Embedding{.replicas = c.replicas,
                                .batch = c.batch * pixels_per_sample(c),
                                .cols = c.x.shape.channels,
                                .classes = classes_,
                                .labels = c.labels,
                                .table = c.parameters[0],
                                .x = h,
                                .y = y.block(),
                                .intra_op = c.intra_op,
                                .pixels = pixels_per_sample(c),
                                .shift = shift});
  }
  /// Backpropagates c.dy through embed(): writes `dh` unless it is null, and the tables' gradients if they are wanted.
  void embed_backward(const LayerContext& c, const StridedPtr<float>& h, const Tensor& dh) const {
    const bool param_grads = !c.gradients.empty();
    c.device.run(ops::EmbeddingGrad{.replicas = c.replicas,
                                    .batch = c.batch * pixels_per_sample(c),
                                    .cols = c.x.shape.channels,
                                    .classes = classes_,
                                    .labels = c.labels,
                                    .table = c.parameters[0],
                                    .x = h,
                                    .dy = c.dy.block(),
                                    .dtable = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dx = dh.block(),
                                    .intra_op = c.intra_op,
                                    .pixels = pixels_per_sample(c),
                                    .dshift = param_grads ? c.gradients[1] : StridedPtr<float>{}});
  }
  StridedPtr<float> normalized(const LayerContext& c) const {
    return {c.saved.data + BatchNorm::saved_floats(c.x.shape, c.batch, c.groups), c.saved.stride};
  }

  int64_t classes_;
};

/// Applies batch normalization with running statistics for each of D domains (Chang et al. 2019). A training batch must
/// be from one domain. Only calibration passes, which may mix domains, update the statistics.
///   x, y [R, B, H, W, C]   second input [R, B, D], one-hot
///   running_mean, running_var [R, D, C]   running_count [R, D]
class DomainBatchNorm final : public BatchNorm {
 public:
  explicit DomainBatchNorm(const LayerSpec& spec) : BatchNorm(spec), domains_(spec.shapes[1].channels) {
    if (spec.frozen || !spec.shapes[1].flat())
      fail(ErrorCode::kUsage, "{}: expected a flat second input and no \"frozen\"", spec.where);
  }

  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list = BatchNorm::parameters(in);
    for (size_t i : {kRunningMean, kRunningVar}) list[i] = {list[i].name, list[i].role, {domains_, in.channels}};
    list.push_back({"running_count", Parameter::Role::kRunningMean, {domains_}});
    return list;
  }
  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = BatchNorm::traits(in);
    traits.fuses = Fuses::kNothing;
    return traits;
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const auto lookup = [&](const std::string& table) {
      const std::string rows = o.node("MatMul", {o.inputs[1], table});
      return o.in.flat() ? rows : o.graph.as_image(rows);
    };
    std::vector<float> inverse_std;
    for (const float variance : o.graph.values(o.prefix + "running_var"))
      inverse_std.push_back(1 / std::sqrt(variance + epsilon_));
    const int64_t C = o.in.channels;
    // Normalize with each sample's statistics. BatchNormalization with mean 0 and variance 1 - epsilon then applies
    // only the weight and the bias.
    const std::string centered = o.node("Sub", {o.x, lookup(o.prefix + "running_mean")});
    return o.node("BatchNormalization",
                  {o.node("Mul", {centered, lookup(o.floats(inverse_std, {domains_, C}))}), o.prefix + "weight",
                   o.prefix + "bias", o.floats(std::vector(C, 0.f), {C}), o.floats(std::vector(C, 1 - epsilon_), {C})},
                  {{"epsilon", epsilon_}});
  }

  void forward(const LayerContext& c) const override {
    const Math math = c.math();
    const int64_t C = c.x.shape.channels;
    if (c.is_training_step()) {
      // Ordinary training uses the batch's statistics, and sends the update of the running ones to temporaries.
      LayerContext without_statistics = c;
      for (size_t i : {kRunningMean, kRunningVar}) without_statistics.parameters[i] = filled(c, {C}, 0).data;
      return BatchNorm::forward(without_statistics);
    }
    // Calibration and evaluation compute y = (x - running_mean) * gain + bias, with the rows of each sample's domain.
    if (c.training) calibrate(c);
    math.assign(c.y, c.x);
    math.add(c.y, -1 * Factor(lookup(c, kRunningMean)));
    math.assign(c.y, c.y * gain(c));
    math.add(c.y, View(c.parameters[kBias], {C}));
  }
  void backward(const LayerContext& c) const override {
    if (c.training)
      BatchNorm::backward(c);
    else if (c.dx)
      c.math().assign(c.dx, c.dy * gain(c));
    clear(c, c.dinputs[1]);
  }
  void double_backward(const LayerContext& c) const override {
    BatchNorm::double_backward(c);
    if (c.dinputs[1]) {
      clear(c, c.dinputs[1]);
      clear(c, c.curvature[1]);
    }
  }

 private:
  static constexpr size_t kRunningCount = 4;  // index into LayerContext::parameters

  static void clear(const LayerContext& c, const Tensor& t) {
    if (t) c.device.run(ops::Fill{c.replicas, t.size_per_replica(), t.block()});
  }
  View one_hot(const LayerContext& c) const { return {c.inputs[1].block(), {c.batch, domains_, 1}}; }
  /// Returns each sample's row of a running statistic, [B, 1, 1, C].
  View lookup(const LayerContext& c, size_t parameter) const {
    const int64_t C = c.x.shape.channels;
    const View rows = c.math().evaluate({c.batch, 1, C}, one_hot(c) * View(c.parameters[parameter], {domains_, C}));
    return {rows.data, {c.batch, 1, 1, C}};
  }
  /// Returns weight / sqrt(running_var + eps) for each sample, [B, 1, 1, C].
  View gain(const LayerContext& c) const {
    const View values = lookup(c, kRunningVar);
    c.math().add(values, filled(c, {1}, epsilon_));
    c.math().assign(values, apply(Function::kRsqrt, values) * View(c.parameters[0], {c.x.shape.channels}));
    return values;
  }

  /// Updates each domain's running mean and variance as weighted averages: the old statistics weigh their decayed
  /// running count, and each sample of the domain weighs the calibration momentum.
  void calibrate(const LayerContext& c) const {
    const Math math = c.math();
    const int64_t B = c.batch;
    const int64_t C = c.x.shape.channels;
    const int64_t pixels = pixels_per_sample(c);
    const View mean(c.parameters[kRunningMean], {domains_, C});
    const View var(c.parameters[kRunningVar], mean.sizes);
    const View x(c.x.block(), {B, pixels, C});
    const View count(c.parameters[kRunningCount], {domains_, 1});
    // Every sample counts a little for every domain, so that one without samples gets the pooled statistics.
    const View weights = filled(c, {B, domains_, 1}, 1e-5f * c.calibration_momentum);
    math.add(weights, c.calibration_momentum * Factor(one_hot(c)));
    math.add(var, mean * mean);  // `var` holds the mean square until the end.
    math.assign(count, (1 - c.calibration_momentum) * Factor(count));
    // Turns the old average `moment` into a weighted sum, and adds each sample's mean of x * factor to it.
    const auto add_samples = [&](const View& moment, const View& factor) {
      math.assign(moment, moment * count);
      math.add(moment, weights * math.evaluate({B, 1, C}, 1.f / static_cast<float>(pixels) * Factor(x) * factor));
    };
    add_samples(mean, /*factor=*/View());  // A null view counts as 1.
    add_samples(var, /*factor=*/x);
    math.add(count, weights);

    const auto divide_by_count = [&](const View& sum) {  // by multiplying twice with 1 / sqrt(count)
      math.assign(sum, apply(Function::kRsqrt, count) * sum);
      math.assign(sum, apply(Function::kRsqrt, count) * sum);
    };
    divide_by_count(mean);
    divide_by_count(var);

    // The variance is the mean square minus the squared mean, which rounding may make negative.
    math.add(var, -1 * Factor(mean) * mean);
    math.assign(var, apply(Function::kRelu, var));
  }

  int64_t domains_;
};

/// Normalizes each of `groups` groups of channels, over each run of `pixels` pixels.
///   x, y [R, B, H, W, C]   weight, bias [R, C]
class SampleNorm : public Normalization {
 public:
  int64_t saved_floats(const Shape&, int64_t batch, int64_t) const override { return 2 * rows(batch) * groups_; }
  void forward(const LayerContext& c) const override {
    c.device.run(ops::LayerNorm{.replicas = c.replicas,
                                .rows = rows(c.batch),
                                .cols = in_.channels,
                                .x = c.x.block(),
                                .y = c.y.block(),
                                .gamma = c.parameters[0],
                                .beta = c.parameters[1],
                                .saved = c.saved,
                                .epsilon = epsilon_,
                                .intra_op = c.intra_op,
                                .pixels = pixels_,
                                .groups = groups_});
  }
  void backward(const LayerContext& c) const override {
    const bool param_grads = !c.gradients.empty();
    c.device.run(ops::LayerNormGrad{.replicas = c.replicas,
                                    .rows = rows(c.batch),
                                    .cols = in_.channels,
                                    .x = c.x.block(),
                                    .dy = c.dy.block(),
                                    .gamma = c.parameters[0],
                                    .saved = c.saved,
                                    .dx = c.dx.block(),
                                    .dgamma = param_grads ? c.gradients[0] : StridedPtr<float>{},
                                    .dbeta = param_grads ? c.gradients[1] : StridedPtr<float>{},
                                    .intra_op = c.intra_op,
                                    .pixels = pixels_,
                                    .groups = groups_});
  }

 protected:
  SampleNorm(const LayerSpec& spec, int64_t pixels, int64_t groups)
      : Normalization(spec), in_(spec.in), pixels_(pixels), groups_(groups) {
    if (in_.channels % groups_ != 0)
      fail(ErrorCode::kUsage, "{}: {} channels are not divisible into {} groups", spec.where, in_.channels, groups_);
  }

  Shape in_;
  int64_t pixels_;
  int64_t groups_;

 private:
  int64_t rows(int64_t batch) const { return batch * in_.height * in_.width / pixels_; }
  Statistics statistics(const LayerContext& c) const override {
    return {
        {rows(c.batch), pixels_, groups_, in_.channels / groups_}, View(c.saved, {rows(c.batch), 1, groups_, 2}), 3};
  }
};

class LayerNorm final : public SampleNorm {
 public:
  explicit LayerNorm(const LayerSpec& spec) : SampleNorm(spec, 1, 1) {}

  std::string to_onnx(const OnnxContext& o) const override {
    return o.from_channels_last(o.node("LayerNormalization",
                                       {o.channels_last(o.x, o.in), o.prefix + "weight", o.prefix + "bias"},
                                       {{"axis", -1}, {"epsilon", epsilon_}}));
  }
};

/// Normalizes each group of channels of each sample (Wu & He 2018).
class GroupNorm final : public SampleNorm {
 public:
  GroupNorm(const LayerSpec& spec, int64_t groups) : SampleNorm(spec, spec.in.height * spec.in.width, groups) {}
  explicit GroupNorm(const LayerSpec& spec) : GroupNorm(spec, spec.integer("num_groups")) {}

  std::string to_onnx(const OnnxContext& o) const override {
    const auto constant = [&](float value) { return o.floats(std::vector(groups_, value), {groups_}); };
    const auto per_channel = [&](const char* parameter) {
      return o.node("Reshape", {o.prefix + parameter, o.integers({-1, 1, 1})});
    };
    // Opset 17 has no GroupNormalization, so treat each group as one channel of an InstanceNormalization.
    const std::string x = o.image(o.x, o.in);
    const std::string groups = o.node("Reshape", {x, o.integers({0, groups_, -1})});
    const std::string normalized =
        o.node("InstanceNormalization", {groups, constant(1), constant(0)}, {{"epsilon", epsilon_}});
    const std::string scaled =
        o.node("Mul", {o.node("Reshape", {normalized, o.node("Shape", {x})}), per_channel("weight")});
    return o.from_image(o.node("Add", {scaled, per_channel("bias")}));
  }
};

/// Normalizes each channel of each sample, without a gain or a shift (Ulyanov et al. 2016).
class InstanceNorm final : public SampleNorm {
 public:
  explicit InstanceNorm(const LayerSpec& spec) : SampleNorm(spec, spec.in.height * spec.in.width, spec.in.channels) {}
  std::vector<Parameter> parameters(const Shape&) const override { return {}; }
  void forward(const LayerContext& c) const override { SampleNorm::forward(with_constants(c, {1, 0})); }
  void backward(const LayerContext& c) const override { SampleNorm::backward(with_constants(c, {1})); }
  std::string to_onnx(const OnnxContext& o) const override {
    const auto constant = [&](float value) { return o.floats(std::vector(groups_, value), {groups_}); };
    return o.node("InstanceNormalization", {o.x, constant(1), constant(0)}, {{"epsilon", epsilon_}});
  }

 private:
  void apply_gain(const LayerContext& c, const Tensor& from, const Tensor& to) const override {
    c.math().assign(to, from);
  }
  LayerContext with_constants(LayerContext c, std::initializer_list<float> parameters) const {
    for (const float value : parameters) c.parameters.push_back(filled(c, {groups_}, value).data);
    return c;
  }
};

std::unique_ptr<Layer> make_instance_norm(const LayerSpec& spec) {
  if (spec.in.flat())
    fail(ErrorCode::kUsage, "{}: expected more than one pixel, got {}; remove the layer", spec.where, spec.in.text());
  return spec.flag("affine", false) ? std::make_unique<GroupNorm>(spec, spec.in.channels)
                                    : make_layer<InstanceNorm>(spec);
}

const LayerRegistration batch_norm{{"batch_norm",
                                    {"momentum", "eps", "affine"},
                                    "Applies batch normalization per channel. Each call of a model has its own batch "
                                    "statistics, and in the built-in algorithms so have real and generated samples. "
                                    "Options: momentum = 0.1, eps = 1e-5, affine = true.",
                                    make_batch_norm,
                                    {},
                                    R"("batch_norm")",
                                    "nn.BatchNorm2d(channels)"}};
const LayerRegistration conditional_batch_norm{
    {"conditional_batch_norm",
     {"classes", "momentum", "eps"},
     "Applies batch normalization with a learned gain and shift for each class. Options: classes (required), "
     "momentum = 0.1, eps = 1e-5.",
     make_layer<ConditionalBatchNorm>,
     {},
     R"("conditional_batch_norm 10")",
     "norm(x) * gain(label) + shift(label): nn.BatchNorm2d(channels, affine=False), nn.Embedding(10, channels); "
     "gains start at 1, shifts at 0"}};
const LayerRegistration domain_batch_norm{
    {.name = "domain_batch_norm",
     .numbers = {"eps"},
     .description = "Applies batch normalization in a generator whose training batches are each from one domain, such "
                    "as a site. The second input names a sample's domain, as a one-hot vector. Evaluation uses that "
                    "domain's statistics, which are computed before sampling. Options: eps = 1e-5.",
     .make = make_layer<DomainBatchNorm>,
     .list_keys = {"branches"},
     .example = R"({layer = "domain_batch_norm", branches = [[], ["worker_one_hot 4"]]})",
     .torch = "none; see domain-specific batch normalization (Chang et al. 2019)",
     .inputs = 2}};
const LayerRegistration group_norm{
    {"group_norm",
     {"num_groups", "eps"},
     "Applies group normalization over the pixels and a group of channels of each sample. "
     "Options: num_groups (required; divides the channels), eps = 1e-5.",
     make_layer<GroupNorm>,
     {},
     R"("group_norm 4")",
     "nn.GroupNorm(4, channels)"}};
const LayerRegistration instance_norm{{"instance_norm",
                                       {"eps", "affine"},
                                       "Applies instance normalization over the pixels of each channel of each sample. "
                                       "Options: eps = 1e-5, affine = false.",
                                       make_instance_norm,
                                       {},
                                       R"("instance_norm")",
                                       "nn.InstanceNorm2d(channels)"}};
const LayerRegistration layer_norm{{"layer_norm",
                                    {"eps"},
                                    "Applies layer normalization over the channels of each pixel. Options: eps = 1e-5.",
                                    make_layer<LayerNorm>,
                                    {},
                                    R"("layer_norm")",
                                    "nn.LayerNorm(channels), channels last"}};

}  // namespace
}  // namespace agon
