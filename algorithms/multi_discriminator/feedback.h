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
    kFreeRider,  ///< zeros, without training
  };
  /// Reads algorithm.byzantine_workers, algorithm.attack and algorithm.attack_scale, and picks the attackers among
  /// `workers`.
  ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed);

  /// Returns whether `worker` is an attacker.
  bool is_byzantine(int64_t worker) const;
  /// Returns the workers that hold a discriminator and train it, which excludes the free riders.
  std::vector<int64_t> training_workers(const Membership& membership) const;
  /// Returns the workers' `images` [b, ...], whose gradient the attackers corrupt on its way back.
  Value attack(World& world, const Value& images) const;

 private:
  std::vector<int64_t> byzantine_;  // ascending
  Attack kind_;
  double scale_;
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

/// Holds the keys that say how the feedback gets to the server.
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

/// Returns how the server aggregates the feedback on a batch that at least `workers_per_batch` workers get. Throws
/// Error(kUsage) if they are too few for the rule, or if the rule does not suit the compression.
RobustAggregation feedback_aggregation(const TrainContext& context, int64_t workers_per_batch);

/// Trains a generator on the server with a weight for each worker and sample (UA-GAN, F2U). All workers receive the
/// same batch, and send their logits along with F_n.
class WeightedFeedback {
 public:
  /// Keeps references to `world` and `gan`.
  WeightedFeedback(World& world, Gan& gan);

  /// Maps the workers' logits [1, b, 1, N] to the weights of their F_n, of the same shape.
  using Weigh = std::function<Value(const Value& logits)>;
  /// Sends the server's batch `X` to all workers, who train `D` on it. Returns a loss on the server whose gradient with
  /// respect to each sample is the weighted sum of their F_n, divided by b. Collective.
  ///   loss  replaces gan.loss in F_n, unless it is empty
  Value generator_loss(const Model& D, const Samples& X, const Weigh& weigh, const Term::Loss& loss = {});

 private:
  World& world_;
  Gan& gan_;
  Buffer<uint32_t> first_worker_;  // [N] zeros: all get the same augmentation and dropout, for comparable logits
};

}  // namespace agon
