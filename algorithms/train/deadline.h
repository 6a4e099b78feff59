#pragma once

#include <vector>

#include "algorithms/core/run_schedule.h"

namespace agon {

/// Shortens a run that would miss its time budget, and lengthens it again if the delay passes.
class Deadline {
 public:
  /// Creates the deadline for a budget in seconds.
  explicit Deadline(double budget) : budget_(budget) {}

  /// Adapts `schedule` after `iteration`, and returns the iteration after which to call again.
  ///   elapsed   seconds of the budget that are spent
  ///   training  the same without the time of evaluations, samples and checkpoints
  int64_t update(RunSchedule& schedule, int64_t iteration, double elapsed, double training);

 private:
  struct Mark {
    int64_t iteration;
    double training;
  };
  double budget_;
  std::vector<Mark> marks_;
};

}  // namespace agon
