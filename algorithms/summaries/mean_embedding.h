#pragma once

#include <memory>
#include <span>
#include <vector>

#include "algorithms/gan/gan.h"
#include "algorithms/privacy/data_summary.h"
#include "algorithms/summaries/summary_loss.h"

namespace agon {

class Embedding;

/// Holds the kernel mean embedding of the data, one mean feature vector per class (Harder et al. 2021).
///
/// It is the sum of TrainContext::summaries(). Without any, each worker sends the exact sums of its shard, once.
/// Unlabeled data count as one class.
class MeanEmbedding {
 public:
  /// Registers the state with `context`. Throws Error(kUsage) if the features do not suit the data, or if the message
  /// would be too large.
  explicit MeanEmbedding(TrainContext& context);

  /// Adds up, on the server, the summaries that it does not have yet. Collective.
  void gather();
  /// Returns whether no worker has sent its summary.
  bool empty() const;

  /// Fills `labels` [1, B] evenly, so that each label occurs at least twice.
  void sample_labels(const Labels& labels) const;
  /// Fills `attributes` [1, B, A], if that is not null, as they occur with the labels of sample_labels().
  void sample_attributes(const Tensor& attributes) const;
  /// Returns the gradient [1, B, ...] on the server of the distance between `X` = G(`z`) and the embedding, not
  /// divided by B. It is valid until the next call. Adds the distance to `loss`, if that is not null.
  Tensor gradient(const Tensor& z, const Batch& X, MeanLoss* loss = nullptr);

 private:
  /// Returns the sums of the local `worker` in layout_.
  std::vector<float> exact_sums(int64_t worker, const Embedding& embedding);
  std::vector<int32_t> even_labels(int64_t batch) const;
  /// Adds `values` in `layout`, which have the `noise`, to the totals. Row y is of the class labels[y].
  void add(std::span<const float> values, const SummaryLayout& layout, std::span<const int32_t> labels, double noise,
           double weight);
  /// Divides the sums by the counts, and makes the result the target of the loss.
  void update_target();

  TrainContext& context_;
  const FeatureSpec spec_;
  const std::unique_ptr<SummaryLoss> loss_;
  const int64_t classes_;
  const SummaryLayout layout_;
  std::vector<bool> has_sent_;  // [N]
  // On the server:
  std::vector<float> sums_;       // in layout_, of features of unit norm
  std::vector<float> totals_;     // [statistics, classes], the noisy counts that belong to them
  std::vector<float> variances_;  // [statistics, classes], of the noise in sums_
  TensorBuffer gradient_;         // [1, B]
  Buffer<std::byte> generated_;   // a batch with its latents, labels and attributes
  Buffer<float> distance_;        // [1]
};

}  // namespace agon
