#pragma once

#include <functional>
#include <vector>

#include "algorithms/gan/aggregation.h"
#include "algorithms/gan/gan.h"

namespace agon {

/// Simulates Byzantine workers, which send corrupted feedback. They are drawn once from the seed, and train their
/// discriminators normally (except for free riders).
class ByzantineWorkers {
 public:
  /// Lists what a Byzantine worker sends instead of F_n.
  enum class Attack {
    kSignFlip,   ///< -scale F_n
    kRandom,     ///< scale N(0, 1)
    kConstant,   ///< scale in every element
    kNan,        ///< NaN in every element
    kFreeRider,  ///< zeros, without training or computing feedback
  };
  /// Reads algorithm.byzantine_workers, algorithm.attack and algorithm.attack_scale, and picks the attackers among
  /// `workers`.
  ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed);

  /// Returns whether `worker` is an attacker.
  bool is_byzantine(int64_t worker) const;
  /// Returns the workers that compute nothing, in ascending order.
  std::vector<int64_t> free_riders() const { return kind_ == Attack::kFreeRider ? byzantine_ : std::vector<int64_t>{}; }
  /// Overwrites the attackers' rows of `feedback` [local workers, b, ...].
  void apply_attack(const World& world, const Tensor& feedback) const;

 private:
  std::vector<int64_t> byzantine_;  // ascending
  Attack kind_;
  float scale_;
};

/// Holds the workers' discriminators, and skips those of ByzantineWorkers::free_riders(), whose feedback is 0.
class DiscriminatorsWithFreeRiders final : public Discriminators {
 public:
  /// Creates the discriminators on the workers. Ignores Options::has_one_batch if there are free riders.
  DiscriminatorsWithFreeRiders(TrainContext& context, const ByzantineWorkers& byzantine, Options options);

  void train_step() override;
  Tensor feedback() override;

 private:
  /// Returns the model owners that are not free riders.
  std::vector<int64_t> active_workers() const;

  TrainContext& context_;
  const std::vector<int64_t> free_riders_;  // ascending
  TensorBuffer feedback_;                   // [N, b]: F_n; only with free riders
};

/// Lists the values of algorithm.compress_batches.
inline constexpr Choice<Compression::Kind> kBatchCompressionChoices[] = {
    {"none", Compression::Kind::kNone}, {"bf16", Compression::Kind::kBf16}, {"int8", Compression::Kind::kInt8}};

/// Lists the values of algorithm.compress_feedback.
inline constexpr Choice<Compression::Kind> kCompressionChoices[] = {{"none", Compression::Kind::kNone},
                                                                    {"bf16", Compression::Kind::kBf16},
                                                                    {"int8", Compression::Kind::kInt8},
                                                                    {"top-k", Compression::Kind::kTopK}};

/// Lists the values of algorithm.attack.
inline constexpr Choice<ByzantineWorkers::Attack> kAttackChoices[] = {
    {"sign-flip", ByzantineWorkers::Attack::kSignFlip},
    {"random", ByzantineWorkers::Attack::kRandom},
    {"constant", ByzantineWorkers::Attack::kConstant},
    {"nan", ByzantineWorkers::Attack::kNan},
    {"free-rider", ByzantineWorkers::Attack::kFreeRider}};

/// Holds the keys of Feedback and ByzantineWorkers.
struct FeedbackOptions {
  Keys keys;
  Compression compression{keys.choice("algorithm.compress_feedback", "none", kCompressionChoices,
                                      "Compression of the feedback that workers send: none (float32), bfloat16, int8 "
                                      "with one scale per sample, or top-k sparsification."),
                          keys.number("algorithm.topk_fraction", 0.1, {1e-6, 1},
                                      "Fraction of each sample's feedback values that top-k compression keeps.")};
  int64_t byzantine_workers =
      keys.integer("algorithm.byzantine_workers", 0, {0},
                   "Number of simulated Byzantine workers, which are drawn from the seed and send corrupted feedback.");
  ByzantineWorkers::Attack attack =
      keys.choice("algorithm.attack", "sign-flip", kAttackChoices,
                  "What Byzantine workers send, with s = algorithm.attack_scale: -s times their feedback, Gaussian "
                  "noise with standard deviation s, the constant s, NaN, or zeros without training (free-rider).");
  double attack_scale =
      keys.number("algorithm.attack_scale", 1, {-1e30, 1e30},
                  "Scale s of the corrupted feedback that Byzantine workers send (see algorithm.attack).");
  AggregationOptions aggregation{keys};
};

/// Sends the workers' feedback F_n to the server and aggregates it, with optional compression, Byzantine attacks, and
/// Byzantine-robust aggregation rules.
class Feedback {
 public:
  /// Allocates for at most `batches` generated batches, each of which is sent to at least `workers_per_batch`
  /// workers. Throws Error(kUsage) if these are too few for the aggregation rule.
  Feedback(TrainContext& context, const ByzantineWorkers& byzantine, int64_t batches, int64_t workers_per_batch);

  /// Returns [batches, b, ...] on the server: for each batch, 1/(N b) times the sum (or robust aggregate) of F_n over
  /// the workers that received it, with the relative `weights` [owners], or equal ones if that is empty. May overwrite
  /// `F` [local workers, b, ...]. Collective.
  Tensor gather(const Tensor& F, int64_t batches, std::vector<double> weights);

 private:
  World& world_;
  const ByzantineWorkers byzantine_;
  const Compression compression_;
  RobustAggregation aggregation_;
  TensorBuffer aggregate_;  // [k, b]
};

/// Aggregates feedback with a weight per worker and sample (UA-GAN, F2U). All workers receive the same batch, and send
/// their logits along with F_n.
class WeightedFeedback {
 public:
  /// Allocates the buffers for all workers of `context`.
  explicit WeightedFeedback(TrainContext& context);

  /// Maps the logits of one sample (one per model owner) and its label (-1: none) to the weight of each F_n.
  using WeightFn = std::function<std::vector<double>(const std::vector<double>& logits, int64_t label)>;
  /// Computes the feedback on D.fake_batch() and returns the sum over n of weight_n F_n, [1, b, ...] on the server. `y`
  /// holds the batch's labels on the server. Collective.
  Tensor gather(Discriminators& D, const Labels& y, const WeightFn& weight_fn);

 private:
  /// Returns the weights [b, N] for `logits` [N, b].
  std::vector<float> weights(const std::vector<float>& logits, const Labels& labels, const WeightFn& weight_fn) const;

  World& world_;
  const int64_t batch_;              // b
  Buffer<uint32_t> shared_rng_ids_;  // [N] zeros: same augmentation and dropout, for comparable logits
  TensorBuffer heads_;               // [local workers, heads, b]: outputs of D_n, logits first
  TensorBuffer feedback_, logits_;   // [N, b], at the server
  TensorBuffer by_sample_;           // [b, N]: the feedback, transposed
  TensorBuffer aggregate_;           // [1, b]
  Buffer<float> weights_;            // [b, N]
};

}  // namespace agon
