#pragma once

#include "engine/nn/layer.h"

namespace agon {

/// Wraps a dense or convolution layer in spectral normalization (spectral_norm.cpp).
std::unique_ptr<Layer> spectrally_normalized(std::unique_ptr<Layer> layer);

/// Implements the epilogue shared by dense and convolution layers: a per-channel bias and the fused activation of the
/// following layer, if there is one.
///   y = f(y + bias)   y [R, B, H, W, channels]   bias [R, channels], the second parameter
class BiasedLayer : public Layer {
 public:
  bool fuse(Activation activation, float slope) override {
    activation_ = activation, slope_ = slope;
    return true;
  }
  bool keeps_output() const override { return activation_ != Activation::kNone; }
  bool piecewise_linear() const override { return true; }  // a fused activation is still checked as its own node

 protected:
  explicit BiasedLayer(bool bias) : bias_(bias) {}

  /// Returns true if the layer has a bias.
  bool has_bias() const { return bias_; }
  /// Returns the epilogue of the forward GEMM or convolution; empty in a Jacobian-vector product.
  Epilogue epilogue(const LayerContext& c) const {
    return c.primal ? Epilogue{} : Epilogue{bias_ ? c.parameters[1] : StridedPtr<float>{}, activation_, slope_};
  }
  /// Applies the activation's derivative in place of the epilogue, if this is a Jacobian-vector product.
  void end_forward(const LayerContext& c) const {
    if (c.primal) multiply_by_derivative(c, c.y, activation_, slope_);
  }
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
                                         .split = c.split});
  }

 private:
  bool bias_;
  Activation activation_ = Activation::kNone;
  float slope_ = 0;
};

}  // namespace agon
