#pragma once

#include <functional>
#include <vector>

#include "engine/nn/batched_model.h"

namespace agon {

/// Sums clipped per-sample gradients for DP-SGD (Abadi et al. 2016), so that adding or removing one sample changes the
/// sum by at most the clipping norm, for any layers and weights.
///
/// Each sample has a forward and backward pass of its own, always with the same shapes and addresses. In a batch, the
/// kernels' rounding would depend on the other samples, and a network can amplify rounding errors without limit. The
/// passes use private memory and a copy of the model's buffers, so they leave no trace in the model, and that memory is
/// erased after each sum. The gradient of a dense layer is kept as the two factors of an outer product (Goodfellow
/// 2015).
class PerSampleClipping {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use and counted in model.memory().
  explicit PerSampleClipping(BatchedModel& model) : model_(model) {}

  /// Writes each replica's sample number `index` to x [R, 1, input] and labels [R, 1], and returns the key for its
  /// dropout and augmentation. Replicas that have fewer samples may get any valid sample, which is ignored.
  using Loader = std::function<RandomKey(int64_t index, const Tensor& x, const Labels& labels)>;

  /// Describes the samples of one sum.
  struct Samples {
    std::vector<int64_t> counts;  ///< [R] samples per replica
    int64_t max_count;            ///< bounds `counts`; must not depend on the samples
    Loader load;
  };
  /// Returns the sums [R, P] of the samples' gradients of `loss` (its kind, role and classes are used), each clipped to
  /// an L2 norm of max_norm / (1 + rounding_margin(max_count)); max_norm >= 1e-12. A sample contributes zero if the
  /// squared norm of its gradient, or of a dense layer's input, is not a finite float. Synchronizes with the device.
  std::vector<double> clipped_sum(const Samples& samples, ops::GanLoss loss, double max_norm);

  /// Returns a bound on the rounding errors in the difference of two sums of at most `max_count` samples, relative to
  /// the clipping norm: 0.1% for 500 samples.
  static double rounding_margin(int64_t max_count);

 private:
  class Chunk;

  BatchedModel& model_;
  Buffer<float> workspace_;  // [R, ...] one sample's pass
  Buffer<float> chunk_;      // [R, ...] the gradients of several samples, and their sum
  Buffer<int32_t> labels_;   // [R]
};

}  // namespace agon
