#pragma once

#include "engine/nn/batched_model.h"

namespace agon {

/// Computes a penalty on a discriminator's input gradient: R1 and R2 (Mescheder et al. 2018) with target 0, WGAN-GP
/// (Gulrajani et al. 2017) with target 1. Every layer must be Layer::piecewise_linear(); the double backward pass then
/// reduces to one Jacobian-vector product and one ordinary backward pass.
class GradientPenalty {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use and counted in model.memory().
  explicit GradientPenalty(BatchedModel& model) : model_(model) {}

  /// Adds the weight gradients of  weight / 2 * mean((|dD(x)/dx| - target)^2)  to model.gradients(), where D is the
  /// network's first output. Call it after backward(Grads::kParams): it runs a forward pass of its own.
  ///   x [R, B, input];  value [R], to which the penalty is added
  void accumulate(const Tensor& x, const BatchedModel::Pass& pass, double weight, double target,
                  const StridedPtr<float>& value);

 private:
  /// Sets the model's output_gradient() to 1 for the first output and 0 for the others, and returns it.
  Tensor select_first_output();

  BatchedModel& model_;
  Buffer<float> tangents_;   // [R, B * input + activations]: input and activations of the Jacobian-vector product
  Buffer<float> gradients_;  // [R, P]; bias gradients stay zero
  Buffer<float> one_;        // [1]: the constant 1
};

}  // namespace agon
