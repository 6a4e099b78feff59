#pragma once

#include "engine/nn/graph/layer.h"

namespace agon {

/// Wraps a linear or convolution layer in spectral normalization if `spec` asks for it (spectral_norm.cpp).
std::unique_ptr<Layer> with_spectral_norm(const LayerSpec& spec, std::unique_ptr<Layer> layer);

/// Multiplies `values` [R, B, out] in place by the derivative of the activation whose output is `y` (activation.cpp).
void multiply_by_derivative(const LayerContext& c, const Tensor& values, const Tensor& y, Activation activation,
                            float slope);

/// Implements the epilogue shared by linear and convolution layers: a per-channel bias and the fused activation of the
/// following layer, if there is one.
///   y = f(y + bias)   y [R, B, H, W, channels]   bias [R, channels], the second parameter
class BiasedLayer : public Layer {
 public:
  bool fuse(Activation activation, float slope) override {
    activation_ = activation, slope_ = slope;
    return true;
  }
  void forward(const LayerContext& c) const override {
    multiply(c, {bias_ ? c.parameters[1] : StridedPtr<float>{}, activation_, slope_});
  }
  void jvp(const LayerContext& c) const override {
    multiply(c, {});
    multiply_by_derivative(c, c.y, c.primal->y, activation_, slope_);
  }
  void double_backward(const LayerContext& c) const override {
    LayerContext linearized = c;
    linearized.y = c.primal->y;  // for the derivative of the activation
    backward(linearized);
  }

 protected:
  explicit BiasedLayer(const LayerSpec& spec) : bias_(spec.flag("bias", true)) {}

  /// Queues the GEMM or convolution from c.x to c.y.
  virtual void multiply(const LayerContext& c, const Epilogue& epilogue) const = 0;
  /// Returns true if the layer has a bias.
  bool has_bias() const { return bias_; }
  /// Multiplies dy by f'(y) in place, and computes the bias gradient if it is needed.
  void begin_backward(const LayerContext& c) const {
    const bool bias_grad = bias_ && !c.gradients.empty();
    if (!bias_grad && activation_ == Activation::kNone) return;
    c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                         .rows = c.batch * c.y.shape.height * c.y.shape.width,
                                         .cols = c.y.shape.channels,
                                         .dy = c.dy.block(),
                                         .y = c.y.block(),
                                         .dbias = bias_grad ? c.gradients[1] : StridedPtr<float>{},
                                         .activation = activation_,
                                         .slope = slope_,
                                         .intra_op = c.intra_op});
  }

 private:
  bool bias_;
  Activation activation_ = Activation::kNone;
  float slope_ = 0;
};

}  // namespace agon
