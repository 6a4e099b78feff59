#pragma once

#include <vector>

#include "algorithms/core/gan.h"

namespace agon {

/// Moves discriminators between workers: SWAP() in Algorithm 1 of Hardy et al. 2019, configured by
/// algorithm.swap_epochs, algorithm.swap and algorithm.swap_optimizer_state. If algorithm.discriminators is less than
/// the number of workers, each swap moves the discriminators to a random subset of the workers.
class Swaps {
 public:
  /// Reads the keys and, with fewer discriminators than workers, picks their initial owners. Throws Error(kUsage).
  explicit Swaps(TrainContext& context);
  /// Returns the algorithm.swap* keys.
  static std::vector<Settings::Option> options();
  /// Returns the key algorithm.discriminators, for algorithms that support it.
  static Settings::Option count_option();

  /// Returns the number of discriminators n_D before any failure.
  int64_t discriminators() const { return discriminators_; }
  /// Returns the maximum number of discriminators in this process, or 0 for one per local worker.
  int64_t max_local() const { return max_local_; }

  /// Returns whether another E epochs have passed, given that a worker trains once every `iterations_per_step`
  /// iterations.
  bool due(int64_t iterations_per_step = 1) const;
  /// Sends every discriminator to its next owner. Collective.
  void exchange(Discriminators& D);

 private:
  /// Returns `count` random alive workers.
  std::vector<int64_t> sample_owners(int64_t count) const;

  TrainContext& context_;
  int64_t period_;  // iterations; 0: never
  SwapKind kind_;
  OptimizerState optimizer_state_;
  int64_t discriminators_;
  int64_t max_local_ = 0;
};

}  // namespace agon
