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
/// erased after each sum. The gradient of a linear layer is kept as the two factors of an outer product (Goodfellow
/// 2015).
class PerSampleClipping {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use and counted in model.memory().
  explicit PerSampleClipping(BatchedModel& model) : model_(model), scratch_(model) {}

  /// Limits the number of layers with trained parameters, on which rounding_margin() depends.
  static constexpr int64_t kMaxLayers = 256;
  /// Throws Error(kUsage) if `network` has more of them, or several inputs.
  static void check(const Network& network);

  /// Writes each replica's sample number `index` to x [R, 1, input] and labels [R, 1], and returns the key for its
  /// dropout and augmentation. Replicas that have fewer samples may get any valid sample, which is ignored.
  using Loader = std::function<RandomKey(int64_t index, const Tensor& x, const Labels& labels)>;

  /// Describes the samples of one sum.
  struct Samples {
    std::vector<int64_t> counts;  ///< [R] samples per replica
    int64_t max_count;            ///< bounds `counts`; must not depend on the samples
    Loader load;
  };
  /// Writes all output gradients of one sample's forward `pass`. Temporary memory must come from pass.common.math().
  using Loss = std::function<void(const Executor& pass, const Labels& labels)>;
  /// Returns the sums [R, P] of the samples' gradients of `loss`, each clipped to
  /// an L2 norm of max_norm / (1 + rounding_margin(max_count)); max_norm >= 1e-12. A sample contributes zero if the
  /// squared norm of its gradient, or of a linear layer's input, is not a finite float. Synchronizes with the device.
  std::vector<double> clipped_sum(const Samples& samples, const Loss& loss, double max_norm);

  /// Returns a bound on the rounding errors in the difference of two sums of at most `max_count` samples, relative to
  /// the clipping norm: 0.1% for 500 samples.
  static double rounding_margin(int64_t max_count);

 private:
  class Chunk;

  BatchedModel& model_;
  Scratch scratch_;
  Buffer<float> workspace_;  // [R, ...] one sample's pass
  Buffer<float> chunk_;      // [R, ...] the gradients of several samples, and their sum
  Buffer<int32_t> labels_;   // [R]
};

}  // namespace agon
