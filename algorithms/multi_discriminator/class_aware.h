#pragma once

#include <optional>
#include <vector>

#include "algorithms/gan/gan.h"

namespace agon {

/// Returns how often each class's images occur in an epoch, given `counts` [workers][classes]: the square root of
/// (largest class / this class), rounded, as in repeat factor sampling (Gupta et al. 2019). A limit keeps a handful of
/// images from being memorized.
std::vector<int64_t> repeat_factors(const std::vector<std::vector<int64_t>>& counts);

/// Holds the keys that say which generated batches a worker receives.
struct BatchOptions {
  Keys keys;
  OrWord<int64_t> kappa =
      keys.integer_or({"log", "log2"}, "algorithm.kappa", 1, {1},
                      "Number of distinct batches k that the server generates per iteration, at most the number of "
                      "discriminators N; \"log\" means floor(ln N) and \"log2\" means floor(log2 N).");
  bool class_aware = keys.choice("algorithm.scatter", "round-robin", {"round-robin", "class-aware"},
                                 "How generated batches reach the workers: two of algorithm.kappa batches with uniform "
                                 "labels, as in the paper (round-robin), or one batch per worker with the labels of "
                                 "its own data, and feedback weighted by shard size (class-aware).") == "class-aware";
};

/// Implements class-aware scatter, which makes MD-GAN work on non-IID data.
///
/// A discriminator that receives samples of a class that its worker lacks rejects them however good they are. Here
/// every worker receives a batch of its own, whose labels are those of the real batch that it is about to draw. The
/// server derives these labels from the workers' class counts and the run's seed, so nothing more is sent.
///
/// Worker n thus sees class y with probability m_ny / m_n. Weighting its feedback by m_n gives each of its images the
/// same influence as any other, and the generator learns the pooled distribution.
class ClassAwareScatter {
 public:
  /// Sorts the workers' shards by class and repeats the images of rare classes by repeat_factors(). Throws
  /// Error(kUsage) with robust aggregation.
  explicit ClassAwareScatter(TrainContext& context);

  /// Returns `count` labels on the server: for each worker that holds a discriminator, those of its next real batch, in
  /// the order in which a scatter with shift 0 sends them. Further labels are uniformly random. Returns an undefined
  /// value if the generator takes no labels.
  Value sample_labels(int64_t count);
  /// Returns the relative feedback weight m_n, the oversampled shard size, of each worker that holds a discriminator.
  std::vector<double> feedback_weights() const;

 private:
  TrainContext& context_;
  std::vector<double> weights_;         // [N] samples that count per epoch, including repeats
  std::optional<Shards> label_shards_;  // the workers' shards with labels only; on the server, if conditional
  TensorBuffer unused_samples_;         // [N, b, 1]
  std::vector<uint32_t> receivers_;     // [owners]: the worker that gets each batch
  Buffer<uint32_t> device_receivers_;   // [N]
};

}  // namespace agon
