// Mini-batch discrimination (Salimans et al. 2016, section 3.2): appends features that measure a sample's similarity to
// the rest of its batch, to counter mode collapse. Real and generated samples are compared within separate groups.
//   x [R, B, F]   T [R, F, kernels * dims]   y [R, B, F + kernels] = [x, o(x)]
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/onnx.h"

namespace agon {
namespace {

class MinibatchDiscrimination final : public Layer {
 public:
  explicit MinibatchDiscrimination(const LayerSpec& spec)
      : kernels_(spec.integer("kernels", 50)), dims_(spec.integer("dims", 5)), where_(spec.where) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; put \"flatten\" before it", where_, in.text());
    return {1, 1, in.size() + kernels_};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    return {{"weight", Parameter::Role::kWeight, {in.size(), kernels_ * dims_}, {0, 1}, in.size(), kernels_ * dims_}};
  }
  /// Reserves the projection m = x T of every sample, and its gradient.
  int64_t saved_floats(const Shape&, int64_t batch, int64_t) const override { return 2 * batch * kernels_ * dims_; }
  LayerTraits traits(const Shape&) const override {
    return {.curvature = Curvature::kCurved, .mixes_samples = true, .keeps_output = true};
  }

  /// Computes o(x)_ik = sum over j != i of exp(-|m_ik - m_jk|_1), where m = x T, and appends it to x.
  std::string to_onnx(const OnnxContext& o) const override {
    const std::string m = o.node("Gemm", {o.x, o.prefix + "weight"});
    const std::string rows = o.node("Reshape", {m, o.integers({-1, 1, kernels_, dims_})});
    const std::string columns = o.node("Transpose", {rows}, {{"perm", std::vector<int64_t>{1, 0, 2, 3}}});
    const auto l1_norm = [&](const std::string& value, int64_t axis) {
      return o.node("ReduceL1", {value}, {{"axes", std::vector<int64_t>{axis}}, {"keepdims", 0}});
    };
    const std::string distances = l1_norm(o.node("Sub", {rows, columns}), 3);  // [n, n, kernels]
    const std::string sums = l1_norm(o.node("Exp", {o.node("Neg", {distances})}), 1);
    const std::string itself = o.floats({1});  // the term j = i
    return o.node("Concat", {o.x, o.node("Sub", {sums, itself})}, {{"axis", 1}});
  }

  void forward(const LayerContext& c) const override {
    project(c, c.saved);
    c.device.run(ops::MinibatchDiscrimination{.replicas = c.replicas,
                                              .groups = c.groups,
                                              .batch = c.batch / c.groups,
                                              .features = c.x.row_size(),
                                              .kernels = kernels_,
                                              .dims = dims_,
                                              .x = c.x.block(),
                                              .m = c.saved,
                                              .y = c.y.block(),
                                              .intra_op = c.intra_op});
  }

  void backward(const LayerContext& c) const override {
    const StridedPtr<float> dm{c.saved.data + c.batch * kernels_ * dims_, c.saved.stride};
    c.device.run(ops::MinibatchDiscriminationGrad{.replicas = c.replicas,
                                                  .groups = c.groups,
                                                  .batch = c.batch / c.groups,
                                                  .features = c.x.row_size(),
                                                  .kernels = kernels_,
                                                  .dims = dims_,
                                                  .m = c.saved,
                                                  .y = c.y.block(),
                                                  .dy = c.dy.block(),
                                                  .dm = dm,
                                                  .dx = c.dx.block(),
                                                  .intra_op = c.intra_op});
    if (!c.gradients.empty()) weight_gradient(c, c.x, dm, /*accumulate=*/false);
    if (c.dx) input_gradient(c, dm, c.dx, /*accumulate=*/true);
  }

  void jvp(const LayerContext& c) const override {
    c.math().assign(View(c.y).narrow(3, 0, c.x.row_size()), c.x);
    c.math().assign(appended(c, c.y), -1 * Factor(pairs(c).rates));
  }

  /// Backpropagates through jvp(). The tangents get an ordinary backward pass. Because exp(-s) also depends on the
  /// primal projection m, a second gradient `dm` goes to the weights and to the primal input.
  void double_backward(const LayerContext& c) const override {
    const Math math = c.math();
    const auto [signs, rates] = pairs(c);
    const View weights = math.evaluate(rates.sizes, appended(c, c.dy) * rates);
    math.add(weights, appended(c, c.dy).permute({0, 2, 1, 3, 4}) * rates);
    const View dm = math.evaluate({c.groups, c.batch / c.groups, 1, kernels_, dims_}, signs * weights);
    LayerContext linearized = c.at_primal();
    linearized.x = c.x;
    linearized.gradients = c.gradients;
    backward(linearized);
    if (!c.gradients.empty()) weight_gradient(c, c.primal->x, dm.data, /*accumulate=*/true);
    if (c.dx) input_gradient(c, dm.data, c.curvature[0], /*accumulate=*/false);
  }

 private:
  /// Describes all pairs (i, j) of samples in each group, with the distance s_ijk = |m_ik - m_jk|_1.
  struct Pairs {
    View signs;  // [groups, B, B, kernels, dims]: sign(m_i - m_j)
    View rates;  // [groups, B, B, kernels, 1]: exp(-s) times the tangent of s
  };
  /// Computes the Pairs from the primal projection m and from its tangent, which it saves in c.saved.
  Pairs pairs(const LayerContext& c) const {
    const Math math = c.math();
    const int64_t B = c.batch / c.groups;
    const auto differences = [&](const StridedPtr<float>& m) {
      const View result = math.evaluate({c.groups, B, B, kernels_, dims_}, View(m, {c.groups, B, 1, kernels_, dims_}));
      math.add(result, -1 * Factor(View(m, {c.groups, 1, B, kernels_, dims_})));
      return result;
    };
    const View signs = differences(c.primal->saved);  // holds m_i - m_j until it is replaced by its sign
    const View exponents = math.evaluate({c.groups, B, B, kernels_, 1}, -1 * apply(Function::kAbs, signs));
    math.assign(signs, apply(Function::kAbs, signs, 1));
    project(c, c.saved);
    const View rates = math.evaluate(exponents.sizes, signs * differences(c.saved));
    math.assign(rates, apply(Function::kExp, exponents) * rates);
    return {signs, rates};
  }
  /// Returns the appended features of `y` as [groups, B, 1, kernels, 1].
  View appended(const LayerContext& c, const Tensor& y) const {
    return View(y.block(), {c.groups, c.batch / c.groups, 1, y.row_size(), 1}).narrow(3, c.x.row_size(), kernels_);
  }

  /// Avoids fp16: the factors exp(-s) take the gradient of m out of its range, whatever the loss scale.
  static Precision precision(const LayerContext& c) {
    return c.precision == Precision::kFp16 ? Precision::kFp32 : c.precision;
  }
  /// Computes m = x T.
  void project(const LayerContext& c, const StridedPtr<float>& m) const {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = kernels_ * dims_,
                           .k = c.x.row_size(),
                           .transpose_a = false,
                           .transpose_b = false,
                           .a = c.x.block(),
                           .b = c.parameters[0],
                           .c = m,
                           .accumulate = false,
                           .precision = precision(c),
                           .intra_op = c.intra_op});
  }
  /// Computes dT = x^T dm.
  void weight_gradient(const LayerContext& c, const Tensor& x, const StridedPtr<float>& dm, bool accumulate) const {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = x.row_size(),
                           .n = kernels_ * dims_,
                           .k = c.batch,
                           .transpose_a = true,
                           .transpose_b = false,
                           .a = x.block(),
                           .b = dm,
                           .c = c.gradients[0],
                           .accumulate = accumulate,
                           .precision = precision(c),
                           .intra_op = c.intra_op});
  }
  /// Computes dx = dm T^T.
  void input_gradient(const LayerContext& c, const StridedPtr<float>& dm, const Tensor& dx, bool accumulate) const {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = dx.row_size(),
                           .k = kernels_ * dims_,
                           .transpose_a = false,
                           .transpose_b = true,
                           .a = dm,
                           .b = c.parameters[0],
                           .c = dx.block(),
                           .accumulate = accumulate,
                           .precision = precision(c),
                           .intra_op = c.intra_op});
  }

  int64_t kernels_;
  int64_t dims_;
  std::string where_;
};

const LayerRegistration minibatch_discrimination_registration{
    {"minibatch_discrimination",
     {"kernels", "dims"},
     "Appends features that measure each sample's similarity to the rest of its batch (Salimans et al. 2016). "
     "Options: kernels = 50 (features added), dims = 5 (dimensions per kernel).",
     make_layer<MinibatchDiscrimination>,
     {},
     R"({layer = "minibatch_discrimination", kernels = 50, dims = 5})",
     "none; see Salimans et al. 2016"}};

}  // namespace
}  // namespace agon
