// Equalized learning rate (Karras et al. 2018, section 4.1). The stored weights have unit variance, and each pass
// scales them by 1 / sqrt(fan_in). Adam's steps do not depend on a weight's scale, so all layers then change at the
// same relative rate.
#include <cmath>

#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/nn/graph/onnx.h"
#include "engine/nn/graph/torch_layout.h"

namespace agon {
namespace {

class Equalized final : public Layer {
 public:
  Equalized(std::unique_ptr<Layer> layer, const LayerSpec& spec)
      : layer_(std::move(layer)), parameters_(layer_->parameters(spec.in)) {
    const double gain = spec.number("gain", 1, 1e-6, 1e6);
    const double rate = spec.number("lr_multiplier", 1, 1e-6, 1e6);
    const double bias = spec.number("bias_init", 0, -1e6, 1e6);
    // The stored parameters are divided by the learning-rate multiplier, and each pass multiplies them by it again.
    for (Parameter& p : parameters_) {
      p.init = p.is_additive() ? Parameter::Normal{bias / rate, 0} : Parameter::Normal{0, 1 / rate};
      factors_.push_back(static_cast<float>(gain * rate / (p.is_additive() ? 1 : std::sqrt(p.fan_in))));
    }
  }

  Shape output(const Shape& in) const override { return layer_->output(in); }
  std::vector<Parameter> parameters(const Shape&) const override { return parameters_; }
  int64_t saved_floats(const Shape&, int64_t, int64_t) const override { return offset(parameters_.size()); }
  LayerTraits traits(const Shape& in) const override {
    LayerTraits traits = layer_->traits(in);
    traits.outer_product = false;
    return traits;
  }

  int64_t folded_floats(const Shape&) const override { return offset(parameters_.size()); }
  void fold(const LayerContext& c) const override {
    const LayerContext inner = with_scaled_parameters(c);
    for (size_t i = 0; i < parameters_.size(); ++i) scale(c, i, c.parameters[i], inner.parameters[i]);
  }

  void forward(const LayerContext& c) const override {
    if (!c.folded) fold(c);
    layer_->forward(with_scaled_parameters(c));
  }
  void backward(const LayerContext& c) const override {
    layer_->backward(with_scaled_parameters(c));
    for (size_t i = 0; i < c.gradients.size(); ++i)
      if (c.gradients[i]) scale(c, i, c.gradients[i], c.gradients[i]);
  }
  void jvp(const LayerContext& c) const override { layer_->jvp(with_scaled_parameters(c)); }

  std::string to_onnx(const OnnxContext& o) const override {
    OnnxContext inner = o;
    inner.prefix += "equalized.";
    for (size_t i = 0; i < parameters_.size(); ++i) {
      const Parameter& p = parameters_[i];
      std::vector<float> scaled;
      for (const float value : o.graph.values(o.prefix + p.name)) scaled.push_back(factors_[i] * value);
      o.graph.constant(inner.prefix + p.name, torch_shape(p), scaled);
    }
    return layer_->to_onnx(inner);
  }

 private:
  /// Returns where the scaled copy of a parameter begins in LayerContext::saved.
  int64_t offset(size_t parameter) const {
    return parameter == 0 ? 0 : offset(parameter - 1) + parameters_[parameter - 1].size();
  }
  void scale(const LayerContext& c, size_t parameter, StridedPtr<float> from, StridedPtr<float> to) const {
    const std::vector<int64_t> size{parameters_[parameter].size()};
    c.math().assign({to, size}, factors_[parameter] * Factor(View(from, size)));
  }
  /// Returns `c` with the parameters replaced by their scaled copies.
  LayerContext with_scaled_parameters(const LayerContext& c) const {
    const StridedPtr<float> saved = c.derived();
    LayerContext inner = c.with_weights(saved);
    for (size_t i = 1; i < parameters_.size(); ++i) inner.parameters[i] = {saved.data + offset(i), saved.stride};
    return inner;
  }

  std::unique_ptr<Layer> layer_;
  std::vector<Parameter> parameters_;
  std::vector<float> factors_;  // one for each parameter
};

/// Returns the registered layer `type` with equalized weights.
std::unique_ptr<Layer> equalize(const char* type, const LayerSpec& spec) {
  return std::make_unique<Equalized>(layer_kind(type, spec.where).make(spec), spec);
}

const LayerRegistration equalized_linear_registration{
    {.name = "equalized_linear",
     .numbers = {"out_features", "bias", "gain", "lr_multiplier", "bias_init"},
     .description = "Applies \"linear\" with an equalized learning rate (Karras et al. 2018): the stored weights start "
                    "standard normal, and each pass divides them by sqrt(fan_in). Options: out_features (required), "
                    "bias = true, gain = 1 (multiplies the output), lr_multiplier = 1, bias_init = 0.",
     .make = [](const LayerSpec& spec) { return equalize("linear", spec); },
     .example = R"("equalized_linear 512")",
     .torch = "F.linear(x, weight / math.sqrt(in_features), bias)"}};
const LayerRegistration equalized_conv_registration{
    {.name = "equalized_conv2d",
     .numbers = {"out_channels", "kernel_size", "stride", "padding", "bias", "gain"},
     .description =
         "Applies \"conv2d\" with an equalized learning rate, like \"equalized_linear\". Options: out_channels and "
         "kernel_size (required), stride = 1, padding = 0, bias = true, gain = 1 (multiplies the output).",
     .make = [](const LayerSpec& spec) { return equalize("conv2d", spec); },
     .example = R"({layer = "equalized_conv2d", out_channels = 16, kernel_size = 3, padding = 1})",
     .torch = "F.conv2d(x, weight / math.sqrt(weight[0].numel()), bias, padding=1)"}};

}  // namespace
}  // namespace agon
