#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// Maps the iterations of a run to those that were planned. They differ once a deadline has shortened the run: what
/// remains of every schedule, such as the learning rate's, is then compressed into the remaining iterations.
class RunSchedule {
 public:
  /// Parses the `changes` of run.rescheduled. Throws Error(kUsage) unless each is one that end_at() allows.
  explicit RunSchedule(int64_t planned = 1, const std::string& changes = "");

  /// Returns the last iteration.
  int64_t last() const { return changes_.back().last; }
  /// Returns the planned iteration whose settings `iteration` uses.
  int64_t position(int64_t iteration) const;
  /// Returns the largest last() that end_at() allows after `iteration`: that of running all remaining planned
  /// iterations. Returns 0 if the run is over by then, or if a change at or after `iteration` is already recorded.
  int64_t longest_after(int64_t iteration) const;
  /// Records that, after iteration `after`, the run's end moves to iteration `last`. Equal values mark the run as
  /// finished. Throws Error(kUsage) if that would change the past, skip the end of the schedules, or stretch them.
  void end_at(int64_t after, int64_t last);
  /// Returns the value of run.rescheduled.
  std::string text() const;

 private:
  struct Change {
    int64_t after;     // the iteration after which the change was made
    int64_t last;      // the new last iteration
    int64_t position;  // the planned iteration that `after` corresponds to
  };
  std::vector<Change> changes_;  // the first is the plan
};

}  // namespace agon
