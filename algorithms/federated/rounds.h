#pragma once

#include <algorithm>
#include <optional>

#include "algorithms/core/options.h"
#include "algorithms/gan/aggregation.h"
#include "algorithms/gan/gan.h"

namespace agon {

/// Lists the values of algorithm.optimizer_state. State that is transferred in a round is averaged with the weights.
inline constexpr Choice<OptimizerState> kRoundOptimizerStateChoices[] = {
    {"keep", OptimizerState::kKeep}, {"average", OptimizerState::kTransfer}, {"reset", OptimizerState::kReset}};

/// Holds the keys of RoundGans with Route::kPeers.
struct RoundOptions {
  Keys keys;
  double epochs = keys.number("algorithm.round_epochs", 0, {0, 1e9},
                              "Number of local epochs E per communication round, counting one batch per iteration; "
                              "used only if algorithm.round_iterations is 0, and 0 then disables rounds.",
                              /*trial_value=*/"0.5");
  int64_t iterations =
      keys.integer("algorithm.round_iterations", 200, {0},
                   "Number of local iterations K per communication round; 0 uses algorithm.round_epochs instead.",
                   /*trial_value=*/"3");
  OptimizerState optimizer_state = keys.choice("algorithm.optimizer_state", "keep", kRoundOptimizerStateChoices,
                                               "What happens to the optimizer state when models are averaged: each "
                                               "worker keeps its own, it is averaged too, or it is reset.");
  int64_t workers_per_chunk = keys.integer(
      "algorithm.workers_per_chunk", 0, {0},
      "Number of workers that a process trains at a time, to save memory; 0 trains all at once. Requires "
      "algorithm.optimizer_state = \"reset\". Weights are bitwise identical unless a worker fails "
      "mid-round or a run that ended mid-round is extended; scores and samples are those of the last round.");
};

/// Holds the keys of RoundGans with Route::kServer.
struct FedAvgOptions : RoundOptions {
  Precision model_precision = read_model_bits(keys);
  AggregationOptions aggregation{keys};
};

/// Trains one GAN per worker and mixes the models (theta' = M theta) every K iterations: the common part of FedAvg and
/// gossip. K is algorithm.round_iterations or, if that is 0, algorithm.round_epochs epochs.
///
/// With algorithm.workers_per_chunk = W, each process trains W workers at a time through a whole round, so gradients
/// and optimizer state are allocated for only W workers. Results are bitwise identical, because random numbers depend
/// only on worker and iteration. Scores then refer to the last completed round. A run that ends mid-round trains up to
/// its last iteration; if it is extended, its optimizers restart there.
class RoundGans {
 public:
  /// Creates the GANs; `route` selects average() or mix(). The server holds the average generator and, if `restarts`,
  /// the average discriminator. A round averages `client_fraction` of the workers. Throws Error(kUsage) for settings
  /// that chunked training or robust aggregation does not support.
  RoundGans(TrainContext& context, Route route, bool restarts = false, double client_fraction = 1);

  /// Runs one local iteration on every worker. Returns true if a round ends, in which case mix() or average() follows.
  bool train_step();
  /// Applies one mixing matrix over the alive workers to the generators, and one to the discriminators. Collective.
  void mix(const Mixing& generators, const Mixing& discriminators);

  /// Performs FedAvg of both networks with a `matrix` from Mixing::average() over `clients` workers. Collective.
  void average(const Mixing& matrix, int64_t clients);
  /// Broadcasts the last averages to all workers. Requires `restarts`. Collective.
  void restart();
  /// Returns the server's average of the generators, which starts as the first worker's initial generator.
  const Model& average_generator() const { return *average_generator_; }

  /// Returns the generators of all local workers.
  const Model& generators() const { return stored_ ? stored_->generators : G_; }
  /// Returns the discriminators of all local workers.
  const Model& discriminators() const { return stored_ ? stored_->discriminators : D_; }
  /// Returns whether models are ever mixed.
  bool has_rounds() const { return round_length_ > 0; }
  /// Returns K, the iterations of a round, or 0 without rounds.
  int64_t round_length() const { return round_length_; }
  /// Returns the iterations of this many `rounds`; 1 without rounds.
  int64_t iterations_of_rounds(int64_t rounds) const { return std::max<int64_t>(1, rounds * round_length_); }

 private:
  /// Calls `mix` with the generators and then the discriminators, and resets their optimizers if the settings say so.
  void end_round(const std::function<void(const Model& models, bool are_generators)>& mix);
  /// Returns the options of the models that train.
  GanModelOptions model_options() const;
  /// Runs the iterations since the last round, one chunk of workers after another.
  void train_in_chunks();

  TrainContext& context_;

  const OptimizerState optimizer_state_;
  const Precision model_precision_;
  const int64_t round_length_;  // K; 0: no rounds
  const int64_t chunk_size_;    // W; 0: all workers at once
  Gan gan_;
  const Model G_, D_;  // of all local workers, or of one chunk
  /// Holds the weights of all local workers between rounds, in chunked training.
  struct Stored {
    Model generators;
    Model discriminators;
  };
  std::optional<Stored> stored_;
  std::optional<RobustAggregation> aggregation_;  // with Route::kServer
  std::optional<Model> average_generator_;        // with Route::kServer
  std::optional<Model> average_discriminator_;    // only where the server needs it
  int64_t trained_until_ = 0;                     // chunked training: last iteration that all workers have run
};

}  // namespace agon
