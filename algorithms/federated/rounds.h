#pragma once

#include <optional>

#include "algorithms/core/gan.h"

namespace agon {

/// What FL-GAN, FedGAN and gossip have in common: every worker trains a GAN of its own, and every K iterations a round
/// of mixing theta' = M theta follows. K is algorithm.round_iterations or, if that is 0, E = algorithm.swap_epochs
/// epochs.
///
/// With algorithm.workers_per_chunk = W, only W workers train at a time, each through a whole round, and then the next
/// W. Gradients and moments need memory for W workers (in each process), weights for all. Nothing else changes: what a
/// worker draws depends on its number and on the iteration, so the bits are those of all workers at once. Scores are
/// about the models after the last round. A run that ends in the middle of a round trains up to its last iteration; if
/// it is continued with more iterations, its optimizers restart there.
class RoundGans {
 public:
  /// `route`: which way models take. Throws Error(kUsage) for settings that waves do not allow.
  RoundGans(TrainContext& context, Route route);
  /// Its keys, with defaults for K and E.
  static std::vector<Settings::Option> options(Route route, const std::string& round_iterations,
                                               const std::string& swap_epochs);

  /// An iteration of every worker. True if a round is due.
  bool train_step();
  /// The round: M for generators and for discriminators, over the living workers.
  void mix(const Mixing& generators, const Mixing& discriminators);

  /// Everybody gets copies of these models of the server's.
  void restart_from(const BatchedModel& generator, const BatchedModel& discriminator);

  const BatchedModel& generators() const {
    return rest_ ? rest_->generators : gans_.generators();
  }  ///< of all workers here
  const BatchedModel& discriminators() const { return rest_ ? rest_->discriminators : gans_.discriminators(); }
  bool has_rounds() const { return round_ > 0; }  ///< whether there are rounds

 private:
  void train_in_waves();

  TrainContext& context_;
  const Route route_;
  const OptimizerState moments_;
  const Precision wire_;
  const int64_t round_, wave_;  // K (0: never), W (0: all)
  const int64_t last_iteration_;
  LocalGans gans_;  // of all workers, or of a wave
  /// With waves: the models of all workers between rounds.
  struct Rest {
    BatchedModel &generators, &discriminators;
  };
  std::optional<Rest> rest_;
  int64_t trained_ = 0;  // with waves: the iteration up to which all workers have trained
};

}  // namespace agon
