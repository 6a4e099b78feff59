#pragma once

#include "engine/nn/batched_model.h"

namespace agon {

/// Clips per-sample gradients for DP-SGD (Abadi et al. 2016) without storing them, in two backward passes through the
/// model's latest forward pass: the first computes the norms, the second sums the clipped gradients. Every layer with
/// parameters must support this (Layer::supports_per_sample_norms()).
class PerSampleClipping {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use and counted in model.memory().
  explicit PerSampleClipping(BatchedModel& model) : model_(model) {}

  /// Adds the squared L2 norm of each sample's gradient, over all weights, to `sq_norms`. Covers the first B' samples
  /// of the forward pass.
  ///   dy [R, B', output], overwritten;  sq_norms [R, B']
  void add_sq_norms(const Tensor& dy, const StridedPtr<float>& sq_norms);
  /// Overwrites model.gradients() with the sum of the per-sample gradients, each clipped to an L2 norm of at most
  /// `max_norm`. Call it after add_sq_norms(), with the same values in dy. Samples whose squared norm is not finite
  /// contribute zero. Overwrites dy, `sq_norms` and the input and activations of those samples. Synchronizes with the
  /// device.
  ///
  /// Each layer clips its own gradient. Scaling dy instead would not bound the result: in floating point the backward
  /// pass is not linear in dy, and a network can amplify the difference without limit.
  void backward_clipped(const Tensor& dy, const StridedPtr<float>& sq_norms, float max_norm);

 private:
  /// Returns room for one sample's gradient of one layer.
  StridedPtr<float> scratch();

  BatchedModel& model_;
  Buffer<float> scratch_;  // [R, Network::max_unfused_weights()]
};

}  // namespace agon
