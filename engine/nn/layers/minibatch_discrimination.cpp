// Mini-batch discrimination (Salimans et al. 2016, section 3.2): appends features that measure a sample's similarity to
// the rest of its batch, to counter mode collapse. Real and generated samples are compared within separate groups.
//   x [R, B, F]   T [R, F, kernels * dims]   y [R, B, F + kernels] = [x, o(x)]
#include "engine/nn/layer.h"

namespace agon {
namespace {

class MinibatchDiscrimination final : public Layer {
 public:
  MinibatchDiscrimination(int64_t kernels, int64_t dims, std::string where)
      : kernels_(kernels), dims_(dims), where_(std::move(where)) {}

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
  bool keeps_output() const override { return true; }
  bool mixes_samples() const override { return true; }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    const std::string m = graph.node("Gemm", {x, prefix + "weight"});
    const std::string rows = graph.node("Reshape", {m, graph.constant(prefix + "rows", {-1, 1, kernels_, dims_})});
    const std::string columns = graph.node("Transpose", {rows}, {{"perm", std::vector<int64_t>{1, 0, 2, 3}}});
    const auto l1_norm = [&](const std::string& value, int64_t axis) {
      return graph.node("ReduceL1", {value}, {{"axes", std::vector<int64_t>{axis}}, {"keepdims", 0}});
    };
    const std::string distances = l1_norm(graph.node("Sub", {rows, columns}), 3);  // [n, n, kernels]
    const std::string sums = l1_norm(graph.node("Exp", {graph.node("Neg", {distances})}), 1);
    const std::string itself = graph.constant(prefix + "one", {}, std::vector<float>{1});  // the term j = i
    return graph.node("Concat", {x, graph.node("Sub", {sums, itself})}, {{"axis", 1}});
  }

  void forward(const LayerContext& c) const override {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = kernels_ * dims_,
                           .k = c.x.row_size(),
                           .a = c.x.block(),
                           .b = c.parameters[0],
                           .c = c.saved,
                           .precision = c.precision,
                           .split = c.split});
    c.device.run(ops::MinibatchDiscrimination{.replicas = c.replicas,
                                              .groups = c.groups,
                                              .batch = c.batch / c.groups,
                                              .features = c.x.row_size(),
                                              .kernels = kernels_,
                                              .dims = dims_,
                                              .x = c.x.block(),
                                              .m = c.saved,
                                              .y = c.y.block(),
                                              .split = c.split});
  }

  void backward(const LayerContext& c) const override {
    const int64_t width = kernels_ * dims_;
    const StridedPtr<float> dm{c.saved.data + c.batch * width, c.saved.stride};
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
                                                  .split = c.split});
    if (!c.gradients.empty())  // dT = x^T dm
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = c.x.row_size(),
                             .n = width,
                             .k = c.batch,
                             .transpose_a = true,
                             .a = c.x.block(),
                             .b = dm,
                             .c = c.gradients[0],
                             .precision = c.precision,
                             .split = c.split});
    if (c.dx)  // dx += dm T^T
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = c.batch,
                             .n = c.x.row_size(),
                             .k = width,
                             .transpose_b = true,
                             .a = dm,
                             .b = c.parameters[0],
                             .c = c.dx.block(),
                             .accumulate = true,
                             .precision = c.precision,
                             .split = c.split});
  }

 private:
  int64_t kernels_, dims_;
  std::string where_;
};

const LayerRegistration registration{
    {"minibatch_discrimination",
     {"kernels", "dims"},
     "Appends features that measure each sample's similarity to the rest of its batch (Salimans et al. 2016). "
     "Options: kernels = 50 (features added), dims = 5 (dimensions per kernel).",
     [](const LayerSpec& spec) -> std::unique_ptr<Layer> {
       return std::make_unique<MinibatchDiscrimination>(spec.integer("kernels", 50, 1), spec.integer("dims", 5, 1),
                                                        spec.where);
     },
     {},
     R"({layer = "minibatch_discrimination", kernels = 50, dims = 5})",
     "none; see Salimans et al. 2016"}};

}  // namespace
}  // namespace agon
