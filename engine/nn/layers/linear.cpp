// Linear layer: y = f(x W + bias). With channels_last, each pixel is a row of x.
//   x [R, B, in]   W [R, in, out]   y [R, B, out]
#include "engine/nn/graph/onnx.h"
#include "engine/nn/layers/biased_layer.h"

namespace agon {
namespace {

class Linear final : public BiasedLayer {
 public:
  explicit Linear(const LayerSpec& spec) : BiasedLayer(spec), out_(spec.integer("out_features")) {
    if (!spec.flag("channels_last", false) && !spec.in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; put \"flatten\" before it", spec.where,
           spec.in.text());
  }

  Shape output(const Shape& in) const override { return {in.height, in.width, out_}; }
  LayerTraits traits(const Shape& in) const override {
    return {.curvature = Curvature::kNone,
            .geometry = LayerGeometry{},
            .discards_inputs = true,
            .fuses = Fuses::kEpilogue,
            .outer_product = in.flat()};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list{{"weight", Parameter::Role::kWeight, {in.channels, out_}, {1, 0}, in.channels, out_}};
    if (has_bias()) list.push_back({"bias", Parameter::Role::kBias, {out_}, {0}, in.channels, out_});
    return list;
  }

  std::string to_onnx(const OnnxContext& o) const override {
    const std::string weight = o.prefix + "weight";
    const std::string bias = o.prefix + "bias";
    if (o.in.flat())
      return o.node("Gemm", has_bias() ? std::vector{o.x, weight, bias} : std::vector{o.x, weight}, {{"transB", 1}});
    const std::string transposed = o.node("Transpose", {weight}, {{"perm", std::vector<int64_t>{1, 0}}});
    const std::string y = o.node("MatMul", {o.channels_last(o.x, o.in), transposed});
    return o.from_channels_last(has_bias() ? o.node("Add", {y, bias}) : y);
  }

  void multiply(const LayerContext& c, const Epilogue& epilogue) const override {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = rows(c),
                           .n = out_,
                           .k = c.x.shape.channels,
                           .a = c.x.block(),
                           .b = c.parameters[0],
                           .c = c.y.block(),
                           .precision = c.precision,
                           .intra_op = c.intra_op,
                           .epilogue = epilogue,
                           .b_lifetime = c.lifetime_of(c.parameters[0])});
  }

  void backward(const LayerContext& c) const override {
    begin_backward(c);
    if (c.dx)  // dx = dy W^T; it must come first, because a fused optimizer step changes W
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = rows(c),
                             .n = c.x.shape.channels,
                             .k = out_,
                             .transpose_b = true,
                             .a = c.dy.block(),
                             .b = c.parameters[0],
                             .c = c.dx.block(),
                             .precision = c.precision,
                             .intra_op = c.intra_op,
                             .epilogue = c.dx_epilogue,
                             .b_lifetime = c.lifetime_of(c.parameters[0])});
    if (c.optimizer)  // Computes dW and applies the optimizer in one kernel.
      c.device.run(ops::DenseStep{.replicas = c.replicas,
                                  .rows = rows(c),
                                  .in = c.x.shape.channels,
                                  .out = out_,
                                  .x = c.x.block(),
                                  .dy = c.dy.block(),
                                  .dbias = has_bias() ? c.gradients[1] : StridedPtr<float>{},
                                  .optimizer = *c.optimizer,
                                  .precision = c.precision,
                                  .intra_op = c.intra_op});
    else if (!c.gradients.empty())  // dW = x^T dy
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = c.x.shape.channels,
                             .n = out_,
                             .k = rows(c),
                             .transpose_a = true,
                             .a = c.x.block(),
                             .b = c.dy.block(),
                             .c = c.gradients[0],
                             .precision = c.precision,
                             .intra_op = c.intra_op});
  }

 private:
  static int64_t rows(const LayerContext& c) { return c.batch * c.x.shape.height * c.x.shape.width; }

  int64_t out_;
};

const LayerRegistration linear_registration{
    {"linear",
     {"out_features", "bias", "spectral_norm", "channels_last"},
     "Applies a linear transformation to a flat input. Options: out_features (required), bias = true, "
     "spectral_norm = false, channels_last = false (true applies it to the channels of each pixel of an image).",
     [](const LayerSpec& spec) { return with_spectral_norm(spec, make_layer<Linear>(spec)); },
     {},
     R"("linear 512")",
     "nn.Linear(in_features, 512)"}};

}  // namespace
}  // namespace agon
