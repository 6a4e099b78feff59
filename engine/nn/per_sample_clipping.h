#pragma once

#include <functional>
#include <vector>

#include "engine/nn/batched_model.h"

namespace agon {

/// Sums clipped per-sample gradients for DP-SGD (Abadi et al. 2016), so that adding or removing one sample changes the
/// sum by at most the clipping norm, for any layers and weights.
///
/// Each sample is a replica of its own, with a batch of one and the model's weights, so its gradient does not depend on
/// the other samples or on its position. In a batch the kernels' rounding would, and a network can amplify rounding
/// errors without limit. The passes use private memory and a copy of the model's buffers, so they leave no trace in the
/// model, and that memory is erased after each sum. The gradient of a linear layer is kept as the two factors of an
/// outer product (Goodfellow 2015). Nothing waits for the device.
class PerSampleClipping {
 public:
  /// Binds to `model`, which must outlive this object. Memory is allocated on first use.
  explicit PerSampleClipping(BatchedModel& model) : model_(model), scratch_(model) {}

  /// Limits the number of layers with trained parameters, on which rounding_margin() depends.
  static constexpr int64_t kMaxLayers = 256;
  /// Throws Error(kUsage) if `network` has more of them, or several inputs.
  static void check(const Network& network);

  /// Writes samples [first, first + count) of a replica to x [1, count, input] and labels [1, count]. Those from its
  /// Samples::counts up to Samples::max_count may be any valid samples, and are ignored.
  using Loader = std::function<void(int64_t replica, int64_t first, const Tensor& x, const Labels& labels)>;

  /// Describes the samples of one sum.
  struct Samples {
    std::vector<int64_t> counts;  ///< [R] samples per replica
    int64_t max_count;            ///< bounds `counts`; must not depend on the samples
    Loader load;
    RandomKey key;                   ///< for dropout and augmentation
    StridedPtr<const uint32_t> ids;  ///< [R, max_count] on the device: each sample's RandomKey::workers
  };
  /// Writes all output gradients of a forward `pass`, whose replicas are samples. Temporary memory must come from
  /// pass.common.math().
  using Loss = std::function<void(const Executor& pass, const Labels& labels)>;
  /// Queues the sums [R, P] of the samples' gradients of `loss`, each clipped to an L2 norm of
  /// max_norm / (1 + rounding_margin(max_count)); max_norm >= 1e-12. A sample contributes zero if the squared norm of
  /// its gradient, or of a linear layer's input, is not a finite float. The result is on the device; pass it to
  /// ops::NoisyMean, which erases it.
  StridedPtr<double> clipped_sum(const Samples& samples, const Loss& loss, double max_norm);

  /// Returns a bound on the rounding errors in the difference of two sums of at most `max_count` samples, relative to
  /// the clipping norm: 0.003% for 500 samples.
  static double rounding_margin(int64_t max_count);

 private:
  BatchedModel& model_;
  int64_t chunk_ = 0;  // S, the most samples in one pass
  Scratch scratch_;
  Buffer<float> inputs_;     // [S, input]
  Buffer<int32_t> labels_;   // [S]
  Buffer<float> workspace_;  // [S, ...] the pass, and the factors of the gradients
  Buffer<float> sq_norms_;   // [R, max_count]
  Buffer<double> sums_;      // [R, P]
};

}  // namespace agon
