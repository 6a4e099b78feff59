#pragma once

#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Computes a penalty on a discriminator's input gradient: R1 and R2 (Mescheder et al. 2018) with target 0, WGAN-GP
/// (Gulrajani et al. 2017) with target 1. The double backward pass is exact. It takes one Jacobian-vector product, its
/// backward pass and, if the network has a layer with Curvature::kCurved, one more backward pass.
class GradientPenalty {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use and counted in model.memory().
  explicit GradientPenalty(BatchedModel& model) : model_(model), scratch_(model) {}

  /// Adds the weight gradients of  weight / 2 * mean((|dD(x)/dx| - target)^2)  to model.gradients(), where D is the sum
  /// of the first channel of the network's `outputs`. Call it after backward(Grads::kParams): it runs a forward pass of
  /// its own. Throws Error(kUsage) unless the network is NetworkOptions::twice_differentiable.
  ///   x [R, B, input];  value [R], to which the penalty is added
  void accumulate(const Tensor& x, const BatchedModel::Pass& pass, double weight, double target,
                  const StridedPtr<float>& value, const std::vector<size_t>& outputs = {0});

 private:
  /// Sets the model's output gradients to 1 in the first channel of `outputs` and to 0 elsewhere.
  void select_outputs(const std::vector<size_t>& outputs);

  BatchedModel& model_;
  Scratch scratch_;          // tangents and curvature terms
  Buffer<float> gradients_;  // [R, P]; bias gradients are zero between calls
  Buffer<float> one_;        // [1]: the constant 1
};

}  // namespace agon
