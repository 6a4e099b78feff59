// Fully connected layer: y = f(x W + bias).
//   x [R, B, in]   W [R, in, out]   y [R, B, out]
#include "engine/nn/layers/biased_layer.h"

namespace agon {
namespace {

class Dense final : public BiasedLayer {
 public:
  Dense(int64_t units, bool bias, std::string where) : BiasedLayer(bias), units_(units), where_(std::move(where)) {}

  Shape output(const Shape& in) const override {
    if (!in.flat())
      fail(ErrorCode::kUsage, "{}: expected a flat input, got {}; put \"flatten\" before it", where_, in.text());
    return {1, 1, units_};
  }
  std::vector<Parameter> parameters(const Shape& in) const override {
    std::vector<Parameter> list{{"weight", Parameter::Role::kWeight, {in.size(), units_}, {1, 0}, in.size(), units_}};
    if (has_bias()) list.push_back({"bias", Parameter::Role::kBias, {units_}, {0}, in.size(), units_});
    return list;
  }

  std::string to_onnx(OnnxGraph& graph, const std::string& x, const std::string& prefix, const Shape&) const override {
    std::vector<std::string> inputs{x, prefix + "weight"};
    if (has_bias()) inputs.push_back(prefix + "bias");
    return graph.node("Gemm", inputs, {{"transB", 1}});
  }

  void forward(const LayerContext& c) const override {
    c.device.run(ops::Gemm{.replicas = c.replicas,
                           .m = c.batch,
                           .n = units_,
                           .k = c.x.row_size(),
                           .a = c.x.block(),
                           .b = c.parameters[0],
                           .c = c.y.block(),
                           .precision = c.precision,
                           .split = c.split,
                           .epilogue = epilogue(c)});
    end_forward(c);
  }

  void backward(const LayerContext& c) const override {
    begin_backward(c);
    if (c.dx)  // dx = dy W^T, before a fused step changes W
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = c.batch,
                             .n = c.x.row_size(),
                             .k = units_,
                             .transpose_b = true,
                             .a = c.dy.block(),
                             .b = c.parameters[0],
                             .c = c.dx.block(),
                             .precision = c.precision,
                             .split = c.split});
    if (c.optimizer)
      c.device.run(ops::DenseStep{.replicas = c.replicas,
                                  .rows = c.batch,
                                  .in = c.x.row_size(),
                                  .out = units_,
                                  .x = c.x.block(),
                                  .dy = c.dy.block(),
                                  .dbias = has_bias() ? c.gradients[1] : StridedPtr<float>{},
                                  .optimizer = *c.optimizer,
                                  .precision = c.precision,
                                  .split = c.split});
    else if (!c.gradients.empty())  // dW = x^T dy
      c.device.run(ops::Gemm{.replicas = c.replicas,
                             .m = c.x.row_size(),
                             .n = units_,
                             .k = c.batch,
                             .transpose_a = true,
                             .a = c.x.block(),
                             .b = c.dy.block(),
                             .c = c.gradients[0],
                             .precision = c.precision,
                             .split = c.split});
  }
  bool fuses_optimizer() const override { return true; }
  std::optional<LayerGeometry> geometry() const override { return LayerGeometry{}; }

 private:
  int64_t units_;
  std::string where_;
};

std::unique_ptr<Layer> make(const LayerSpec& spec) {
  auto layer = std::make_unique<Dense>(spec.integer("units", 1), spec.number("bias", 1) != 0, spec.where);
  if (spec.number("spectral_norm", 0) != 0) return spectrally_normalized(std::move(layer));
  return layer;
}

const LayerRegistration registration{
    {"dense",
     {"units", "bias", "spectral_norm"},
     "Applies a fully connected layer to a flat input. Options: units (output features, required), "
     "bias = true, spectral_norm = false.",
     make,
     {},
     R"("dense 512")",
     "nn.Linear(features, 512)"}};

}  // namespace
}  // namespace agon
