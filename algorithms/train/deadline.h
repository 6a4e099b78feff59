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
  ///   shortest  the iterations that the run keeps even if it then overruns its budget
  int64_t update(RunSchedule& schedule, int64_t iteration, double elapsed, double training, int64_t shortest = 1);

 private:
  struct Mark {
    int64_t iteration;
    double training;
  };
  double budget_;
  std::vector<Mark> marks_;
};

}  // namespace agon
