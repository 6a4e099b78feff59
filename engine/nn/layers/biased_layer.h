#pragma once

#include "engine/nn/layer.h"

namespace agon {

/// The same layer, its weights divided by their largest singular value (spectral_norm.cpp).
std::unique_ptr<Layer> spectrally_normalized(std::unique_ptr<Layer> layer);

/// What dense and convolution layers share: their product with the weights adds a bias per channel and computes an
/// activation, which is that of the layer behind it if there is one.
///   y = f(y + bias)   y [R, B, H, W, channels]   bias [R, channels], the second parameter
class BiasedLayer : public Layer {
 public:
  bool fuse(Activation activation, float slope) override {
    activation_ = activation, slope_ = slope;
    return true;
  }
  bool keeps_output() const override { return activation_ != Activation::kNone; }
  bool piecewise_linear() const override { return true; }  // the activation answers for itself

 protected:
  explicit BiasedLayer(bool bias) : bias_(bias) {}

  bool has_bias() const { return bias_; }
  /// Of the forward product.
  Epilogue epilogue(const LayerContext& c) const {
    return c.at ? Epilogue{} : Epilogue{bias_ ? c.parameters[1] : StridedPtr<float>{}, activation_, slope_};
  }
  /// Behind the forward product: what a derivative has in place of the epilogue.
  void end_forward(const LayerContext& c) const {
    if (c.at) multiply_by_slope(c, c.y, activation_, slope_);
  }
  /// dy <- dy * f'(y), in place, and the bias's gradient if gradients are wanted.
  void begin_backward(const LayerContext& c) const {
    const bool learn_bias = bias_ && !c.gradients.empty() && !c.squares && !c.divisors;
    if (!learn_bias && activation_ == Activation::kNone) return;
    c.device.run(ops::BiasActivationGrad{.replicas = c.replicas,
                                         .rows = c.batch * c.y.shape.height * c.y.shape.width,
                                         .cols = c.y.shape.channels,
                                         .dy = c.dy.block(),
                                         .y = c.y.block(),
                                         .dbias = learn_bias ? c.gradients[1] : StridedPtr<float>{},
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
