#pragma once

#include <functional>
#include <vector>

#include "algorithms/core/gan.h"

namespace agon {

/// Workers that lie about their feedback: the same ones for the whole run, drawn from the seed. They train their
/// discriminators as others do (except free riders), but send false feedback.
class ByzantineWorkers {
 public:
  enum class Attack {
    kSignFlip,   ///< -scale F_n
    kRandom,     ///< scale N(0, 1)
    kConstant,   ///< scale, everywhere
    kFreeRider,  ///< 0: neither trains nor judges
  };
  /// Reads algorithm.byzantine_workers, algorithm.attack and algorithm.attack_scale.
  ByzantineWorkers(const Settings& settings, int64_t workers, uint64_t seed);

  bool is_byzantine(int64_t worker) const;
  std::vector<int64_t> free_riders() const { return kind_ == Attack::kFreeRider ? byzantine_ : std::vector<int64_t>{}; }
  /// Replaces the liars' part of the feedback F [N, b, ...].
  void apply_attack(const World& world, const Tensor& feedback) const;

 private:
  std::vector<int64_t> byzantine_;  // ascending
  Attack kind_;
  float scale_;
};

/// Sends the workers' feedback F_n to the server and merges it there. Its options are compression (with error
/// feedback), liars, and aggregation rules that tolerate liars.
class Feedback {
 public:
  /// For at most `batches` generated batches, each judged by at least `judges` discriminators of `D`.
  Feedback(TrainContext& context, const ByzantineWorkers& byzantine, const Discriminators& D, int64_t batches,
           int64_t judges);
  static std::vector<Settings::Option> options();

  /// 1/(N b) times the sum of F_n over the workers who judged a batch, for each of the `batches` that were dealt
  /// [batches, b, ...]: at the server.
  Tensor gather(const Tensor& F, int64_t batches);

 private:
  World& world_;
  const ByzantineWorkers byzantine_;
  const Compression compression_;
  const Aggregation aggregation_;
  TensorBuffer merged_;     // [k, b]
  TensorBuffer lost_;       // [N, b]: what compression has lost; empty without algorithm.error_feedback
  bool is_unsafe_ = false;  // too many workers were lost to see through the liars
};

/// Feedback for a server that trusts some discriminators more than others, sample by sample. All judge the same batch;
/// with F_n a worker sends the logit that D_n gives each sample.
class WeightedFeedback {
 public:
  explicit WeightedFeedback(TrainContext& context);

  /// Returns the weight of F_n for one sample, for each of the world's owners(), from the logits that their
  /// discriminators give the sample and from its label (-1: none).
  using Weigh = std::function<std::vector<double>(const std::vector<double>& logits, int64_t label)>;
  /// For each sample that `D` has just learnt from, with the labels `y` at the server: the sum over n of weight_n F_n,
  /// [1, b, ...] at the server.
  Tensor gather(Discriminators& D, const Labels& y, const Weigh& weigh);

 private:
  std::vector<float> weights(const Labels& labels, const Weigh& weigh) const;

  World& world_;
  const int64_t batch_;             // b
  Buffer<uint32_t> alike_;          // [N] zeros: all augment and drop alike, so that their logits can be compared
  TensorBuffer heads_;              // [workers here, heads, b]: what D_n gives, its logits first
  TensorBuffer feedback_, logits_;  // [N, b], at the server
  TensorBuffer by_sample_;          // [b, N]: the feedback in another order
  TensorBuffer merged_;             // [1, b]
  Buffer<float> weights_;           // [b, N]
};

/// The compression that this key sets.
Compression read_compression(const Settings& settings, const std::string& key);

}  // namespace agon
