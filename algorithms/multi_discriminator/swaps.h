#pragma once

#include <memory>
#include <vector>

#include "algorithms/gan/gan.h"

namespace agon {

class TurnFloor;

namespace detail {

/// Lists the values of algorithm.swap.
inline constexpr Choice<SwapKind> kSwapChoices[] = {{"derangement", SwapKind::kDerangement},
                                                    {"pairwise", SwapKind::kPairwise},
                                                    {"ring", SwapKind::kRing},
                                                    {"uniform", SwapKind::kUniform}};

/// Lists the values of algorithm.swap_optimizer_state.
inline constexpr Choice<OptimizerState> kSwapOptimizerStateChoices[] = {
    {"keep", OptimizerState::kKeep}, {"transfer", OptimizerState::kTransfer}, {"reset", OptimizerState::kReset}};

}  // namespace detail

/// Holds the keys of Swaps.
struct SwapOptions {
  Keys keys;
  OrWord<double> epochs = keys.number_or(
      {"every-iteration"}, "algorithm.swap_epochs", 1, {0, 1e9},
      "Number of local epochs E between discriminator swaps, counting one batch per iteration; 0 disables swaps.",
      /*trial_value=*/"0.5");
  SwapKind kind =
      keys.choice("algorithm.swap", "derangement", detail::kSwapChoices,
                  "Where discriminators go in a swap if every worker has one: along a random cycle (derangement), "
                  "within random pairs, to the next worker (ring), or to independently drawn workers (uniform).");
  OptimizerState optimizer_state =
      keys.choice("algorithm.swap_optimizer_state", "keep", detail::kSwapOptimizerStateChoices,
                  "What happens to a discriminator's optimizer state in a swap: the "
                  "worker keeps it, it is transferred with the weights, or it is reset.");
};

/// Moves discriminators between workers: SWAP() in Algorithm 1 of Hardy et al. 2019. If there are fewer
/// discriminators than workers, each swap moves them to a random subset of the workers, but leaves no worker waiting
/// for long.
class Swaps {
 public:
  /// Reads SwapOptions and, with fewer `discriminators` than workers (0: one each), picks their initial owners. Throws
  /// Error(kUsage).
  explicit Swaps(TrainContext& context, int64_t discriminators = 0);

  /// Returns the number of discriminators n_D before any failure.
  int64_t discriminators() const { return discriminators_; }
  /// Returns the maximum number of discriminators in this process, or 0 for one per local worker.
  int64_t max_local() const { return max_local_; }
  /// Returns the options for Gan::add_discriminator(). With them, a worker that joins before the first swap gets a copy
  /// of another's discriminator.
  GanModelOptions model_options() const { return {.replicas = max_local_, .is_shared = period_ > 0}; }

  /// Returns whether another E epochs have passed, given that a worker trains once every `iterations_per_step`
  /// iterations.
  bool due(int64_t iterations_per_step = 1) const;
  /// Sends every discriminator to its next owner. Collective.
  void exchange(const Model& D);
  /// Returns the iterations after which every worker has held a discriminator `turns` times. Throws Error(kUsage) if
  /// some never will.
  int64_t min_iterations(int64_t turns) const;

 private:
  /// Returns `count` random alive workers, who hold the discriminators until the next swap.
  std::vector<int64_t> sample_owners(int64_t count);

  TrainContext& context_;
  const SwapOptions& options_;
  int64_t period_;  // iterations; 0: never
  int64_t discriminators_;
  int64_t max_local_ = 0;
  std::shared_ptr<TurnFloor> floor_;  // only with fewer discriminators than workers
};

}  // namespace agon
