#pragma once

#include <cstdint>
#include <vector>

#include "algorithms/coevolution/lipizzaner_options.h"
#include "algorithms/core/context.h"

namespace agon {

/// Decides which of Lipizzaner's cells train in an iteration, and which version of its neighbors each of them sees.
///
/// Synchronous cells all train, and see the members of the previous iteration. An asynchronous cell starts its next
/// epoch when its last one ends in simulated time, and fetches what its neighbors have finished by then. An iteration
/// then runs all epochs that start before any of them can end: they are independent, and so run as one batch
/// (a conservative time window; Fujimoto 1990).
class EpochSchedule {
 public:
  /// Registers the schedule's state. `options` must outlive this object.
  EpochSchedule(TrainContext& context, const LipizzanerOptions& options);

  /// Chooses the cells of this iteration, and charges the following computation to them alone.
  void begin();
  /// Ends the iteration.
  void end();

  /// Returns whether `cell` trains in this iteration. The others are computed too, but their results are discarded.
  bool trains(int64_t cell) const;
  /// Returns whether the last epoch of `neighbor` has ended when `cell` starts its own.
  bool sees_newest(int64_t cell, int64_t neighbor) const;
  /// Returns LipizzanerOptions::neighborhoods(), with empty ones for the cells that do not train.
  Neighbors neighborhoods() const;

 private:
  World& world_;
  const LipizzanerOptions& options_;
  std::vector<int64_t> training_;  // ascending
  std::vector<double> starts_;     // [N] simulated seconds at which each cell's last epoch ends
  double epoch_flops_ = 0;         // of one cell; 0 before the first epoch
};

}  // namespace agon
