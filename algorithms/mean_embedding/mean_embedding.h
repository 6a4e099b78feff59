#pragma once

#include <memory>
#include <span>
#include <vector>

#include "algorithms/core/gan.h"
#include "algorithms/mean_embedding/features.h"

namespace agon {

/// Holds the keys of MeanEmbedding::make_features().
struct EmbeddingOptions {
  Keys keys;
  std::string features = keys.choice("algorithm.features", "auto", {"auto", "fourier", "quadratic"},
                                     "Features whose class means the workers send: random Fourier features, as in "
                                     "Harder et al. 2021, or products of low-frequency DCT coefficients (quadratic); "
                                     "auto means quadratic for images and signals, and fourier for points.");
  int64_t frequencies = keys.integer("algorithm.frequencies", 0, {0, 2000},
                                     "Number of random Fourier frequencies, or of DCT coefficients; 0 means 1000, or "
                                     "16 to 256 depending on the samples per class and the noise.");
};

/// Holds the key of algorithms with the trait AlgorithmKind::warm_starts.
struct WarmStartOptions {
  Keys keys;
  int64_t steps = keys.integer(
      "algorithm.warm_start", 600, {0, 100'000},
      "Number of DP-MERF steps that initialize the generator; with 0, the workers release only class counts.");
};

/// Holds the kernel mean embedding of the workers' data, one mean feature vector per class (Harder et al. 2021).
///
/// Each worker sends one message: per class, its count and the sum of its samples' features. A sample changes this
/// message by at most 1 in the L2 norm, so with differential privacy it is one PrivacyEngine::release(). Unlabeled
/// data count as one class.
class MeanEmbedding {
 public:
  /// Registers the state with `context`. If `features` is null, the workers send only their class counts. Throws
  /// Error(kUsage) if the message would be too large.
  MeanEmbedding(TrainContext& context, std::unique_ptr<FeatureMap> features);
  /// Returns the feature map that the settings select. It depends on the noise and the number of samples.
  static std::unique_ptr<FeatureMap> make_features(const TrainContext& context);

  /// Lets the workers that have not yet done so send their message, and adds these up on the server. Returns whether
  /// there were any. Collective.
  bool gather();
  /// Returns whether no worker has sent its message.
  bool empty() const;
  /// Returns the noisy class counts [classes] of `worker`, which may be negative. Valid on the server.
  std::span<const float> class_counts(int64_t worker) const {
    return std::span(counts_).subspan(worker * classes_, classes_);
  }

  /// Fills `labels` [1, B] evenly, so that each label occurs at least twice.
  void sample_labels(const Labels& labels) const;
  /// Returns the gradient [1, B, ...] on the server of the distance between `X` = G(`z`) and the embedding, not
  /// divided by B. It is valid until the next call. Adds the distance to `loss`, if that is not null.
  Tensor gradient(const Tensor& z, const Batch& X, MeanLoss* loss = nullptr);

  /// Returns the message [classes, 1 + F] of the local `worker` without noise; public for tests of its sensitivity.
  std::vector<double> class_sums(int64_t worker);

 private:
  /// Returns the number of values of a message for one class.
  int64_t width() const { return 1 + (features_ ? features_->size() : 0); }
  /// Returns what a sample adds to the count of its class. The rest of the unit norm goes to its features.
  double count_weight() const { return features_ ? 0.1 : 1; }
  /// Divides the sums by the counts, and passes the result to the feature map.
  void update_target();

  TrainContext& context_;
  const std::unique_ptr<FeatureMap> features_;
  const int64_t classes_;
  std::vector<bool> has_sent_;  // [N]
  std::vector<float> counts_;   // [N, classes], on the server
  std::vector<float> sums_;     // [classes, 1 + F], the sum of all messages, on the server
  bool has_target_ = false;     // whether features_ has seen the latest sums_
  TensorBuffer gradient_;       // [1, B]
  Buffer<float> distance_;      // [1]
};

}  // namespace agon
