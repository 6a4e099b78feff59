#pragma once

#include "engine/nn/graph/layer.h"

namespace agon {

/// Wraps a linear or convolution layer in spectral normalization if `spec` asks for it (spectral_norm.cpp).
std::unique_ptr<Layer> with_spectral_norm(const LayerSpec& spec, std::unique_ptr<Layer> layer);

/// Multiplies c.dy by LayerContext::dy_factor in place, and sums it into `dbias` [R, channels] unless that is null.
inline void bias_activation_backward(const LayerContext& c, const StridedPtr<float>& dbias) {
  if (!dbias && !c.dy_factor) return;
  c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                       .rows = c.batch * c.y.shape.height * c.y.shape.width,
                                       .cols = c.y.shape.channels,
                                       .dy = c.dy.block(),
                                       .y = c.dy_factor.at,
                                       .dbias = dbias,
                                       .activation = c.dy_factor.activation,
                                       .slope = c.dy_factor.slope,
                                       .intra_op = c.intra_op});
}

/// Implements the epilogue shared by linear and convolution layers: a per-channel bias, and what is fused in after it.
///   y [R, B, H, W, channels]   bias [R, channels], the second parameter
class BiasedLayer : public Layer {
 public:
  void forward(const LayerContext& c) const override {
    Epilogue epilogue = c.epilogue;
    if (bias_) epilogue.bias = c.parameters[1];
    multiply(c, epilogue);
  }
  void jvp(const LayerContext& c) const override { multiply(c, c.epilogue); }

 protected:
  explicit BiasedLayer(const LayerSpec& spec) : bias_(spec.flag("bias", true)) {}

  /// Queues the GEMM or convolution from c.x to c.y.
  virtual void multiply(const LayerContext& c, const Epilogue& epilogue) const = 0;
  /// Returns true if the layer has a bias.
  bool has_bias() const { return bias_; }
  /// Multiplies dy by LayerContext::dy_factor in place, and computes the bias gradient if it is needed.
  void begin_backward(const LayerContext& c) const {
    bias_activation_backward(c, bias_ && !c.gradients.empty() ? c.gradients[1] : StridedPtr<float>{});
  }

 private:
  bool bias_;
};

}  // namespace agon
