#pragma once

#include <vector>

#include "algorithms/core/gan.h"

namespace agon {

/// SWAP() of Hardy et al. 2019, Algorithm 1: when discriminators move, to whom, and what becomes of Adam's moments, as
/// the keys algorithm.swap_epochs, swap and swap_moments say. With algorithm.discriminators there are fewer of them
/// than workers: each swap moves them to workers chosen at random.
class Swaps {
 public:
  /// If there are fewer discriminators than workers, chooses the first workers that host them.
  explicit Swaps(TrainContext& context);
  static std::vector<Settings::Option> options();
  static Settings::Option count_option();

  /// n_D, the number of discriminators when all workers are living; and the most that this process has room for, 0: as
  /// many as workers.
  int64_t discriminators() const { return discriminators_; }
  int64_t max_local() const { return max_local_; }

  /// Whether everybody has trained for E epochs again; a worker trains in one of `turns` iterations.
  bool due(int64_t turns = 1) const;
  void exchange(Discriminators& D);

 private:
  std::vector<int64_t> owners(int64_t count) const;

  TrainContext& context_;
  int64_t every_;  // iterations; 0: never
  SwapKind kind_;
  OptimizerState moments_;
  int64_t discriminators_, max_local_ = 0;
};

}  // namespace agon
