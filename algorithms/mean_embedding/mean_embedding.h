#pragma once

#include <memory>
#include <span>
#include <vector>

#include "algorithms/core/gan.h"
#include "algorithms/mean_embedding/data_summary.h"

namespace agon {

/// Holds the keys of MeanEmbedding.
struct EmbeddingOptions {
  Keys keys;
  std::string features = keys.choice(
      "algorithm.features", "auto", {"auto", "fourier", "quadratic", "none"},
      "Features of the pixels whose class means the workers send: random Fourier features, as in Harder et al. 2021, "
      "low-frequency DCT coefficients and their products (quadratic), or none beside those of algorithm.backbone; auto "
      "means quadratic for images and signals, and fourier for points.");
  int64_t frequencies =
      keys.integer("algorithm.frequencies", 0, {0, 2000},
                   "Number of random Fourier frequencies, or of DCT coefficients; 0 means 1000 or 256.", "16");
  std::string backbone =
      keys.text("algorithm.backbone", "none",
                "Pretrained model, by its name or folder, whose frozen features the workers send too "
                "(Harder et al. 2023); or none.");
};

/// Holds the keys with which a server describes the summaries that it asks for.
struct RequestOptions {
  Keys keys;
  std::string name = keys.text("algorithm.request", "",
                               "Name of the request for summaries, such as that of the study; those that answer "
                               "another one are refused. Each secure aggregation needs a new one.");
  int64_t sites =
      keys.integer("algorithm.expected_sites", 0, {0, 1e6},
                   "Number of sites that will run agon summarize; 0 means this one, or it and its --peers.");
  int64_t records = keys.integer("algorithm.expected_records", 0, {0, 1e10},
                                 "Rough number of images, or groups, at all of them; 0 assumes that all are like this "
                                 "one. Both numbers only guide how epsilon is divided among the statistics.");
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
/// Each worker sends one message, a DataSummary. A record changes it by at most 1 in the L2 norm, so with differential
/// privacy it is one PrivacyEngine::release(). Unlabeled data count as one class.
class MeanEmbedding {
 public:
  /// Registers the state with `context`. Unless `has_features`, the workers send only their class counts. Throws
  /// Error(kUsage) if the features do not suit the data, or if the message would be too large.
  explicit MeanEmbedding(TrainContext& context, bool has_features = true);

  /// Lets the workers that have not yet done so send their summary, or takes TrainContext::summaries(), and adds these
  /// up on the server. Keeps them in TrainContext::summary_folder(). Returns whether there were any. Collective.
  bool gather();
  /// Returns whether no worker has sent its summary.
  bool empty() const;
  /// Returns the noisy class counts [classes] of `worker`, which may be negative. Valid on the server.
  std::span<const float> class_counts(int64_t worker) const {
    return std::span(counts_).subspan(worker * classes_, classes_);
  }

  /// Fills `labels` [1, B] evenly, so that each label occurs at least twice.
  void sample_labels(const Labels& labels) const;
  /// Fills `attributes` [1, B, A], if that is not null, as they occur with the labels of sample_labels().
  void sample_attributes(const Tensor& attributes) const;
  /// Returns the gradient [1, B, ...] on the server of the distance between `X` = G(`z`) and the embedding, not
  /// divided by B. It is valid until the next call. Adds the distance to `loss`, if that is not null.
  Tensor gradient(const Tensor& z, const Batch& X, MeanLoss* loss = nullptr);

  /// Returns the summary of `worker` without its values. The run must have sites.
  DataSummary describe(int64_t worker) const;
  /// Returns the values of the local `worker` in `layout`, without noise.
  std::vector<double> exact_sums(int64_t worker, const SummaryLayout& layout);
  /// Returns the layout of the workers' summaries.
  const SummaryLayout& layout() const { return layout_; }

 private:
  /// Creates the feature maps, and returns what they compute.
  FeatureSpec make_features(bool has_features);
  std::vector<int32_t> even_labels(int64_t batch) const;
  /// Adds `values` in `layout`, which have the `noise`, to the totals. Row y is of the class labels[y].
  void add(std::span<const float> values, const SummaryLayout& layout, std::span<const int32_t> labels, double noise,
           double weight);
  void save(int64_t worker, std::span<const float> values) const;
  /// Divides the sums by the counts, and passes the result to the feature maps.
  void update_target();

  TrainContext& context_;
  std::vector<std::unique_ptr<FeatureMap>> maps_;
  const FeatureSpec spec_;
  const int64_t classes_;
  const double detail_;
  const SummaryLayout layout_;
  std::vector<bool> has_sent_;  // [N]
  // On the server:
  std::vector<float> counts_;     // [N, classes]
  std::vector<float> sums_;       // in layout_, of features of unit norm
  std::vector<float> totals_;     // [statistics, classes], the noisy counts that belong to them
  std::vector<float> variances_;  // [statistics, classes], of the noise in sums_
  TensorBuffer gradient_;         // [1, B]
  Buffer<std::byte> generated_;   // a batch with its latents, labels and attributes
  Buffer<float> distance_;        // [1]
};

}  // namespace agon
