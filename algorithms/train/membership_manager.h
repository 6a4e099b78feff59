#pragma once

#include <functional>
#include <string>
#include <vector>

#include "algorithms/core/algorithm.h"
#include "algorithms/train/faults.h"

namespace agon {

/// No worker is left.
class AllWorkersFailed : public Error {
 public:
  using Error::Error;
};

/// Which workers take part in a run, as it goes on: some leave or join as the settings say, others are lost with their
/// process.
class MembershipManager {
 public:
  /// Workers who join later leave at once. `watch` is told of everything that happens afterwards.
  MembershipManager(const Settings& settings, TrainContext& context, Algorithm& algorithm,
                    std::function<void(const Event&)> watch);

  /// What the settings ask for after the present iteration.
  void apply_schedule();
  /// Processes died or stopped, and their workers and shards with them (fail-stop). The unfinished iteration is given
  /// up: who has learnt something keeps it, and all that are left go on after the iteration that the server is in.
  /// Throws AllWorkersFailed, or Error(kRun) if that is impossible; `advice` ends the sentence.
  void drop_lost_workers(const std::string& advice);

  /// Processes that were lost are back. The server tells them where the run is, and their workers join again, with
  /// copies of a living worker's models. Called by all, between two iterations.
  void admit(const std::vector<int>& ranks);

  /// Called by all after a checkpoint was read, which has no models for the `bare` workers: they are lost, as are those
  /// whose process is not here. With `copies`, all others join again, whatever became of them before.
  void resume(const std::vector<int64_t>& bare, bool copies);

  /// Called by all at the end. Throws Error(kRun) if this process has another record of the run than the first one.
  void compare_records() const;

  const std::vector<Event>& events() const { return events_; }
  void restore(std::vector<Event> events) { events_ = std::move(events); }

 private:
  std::vector<int64_t> agree(const std::string& advice);
  void join_again(const std::function<bool(int rank)>& is_back);
  void announce(const Event& event);

  TrainContext& context_;
  Algorithm& algorithm_;
  const FaultSchedule schedule_;
  const std::function<void(const Event&)> watch_;
  std::vector<Event> events_;
};

}  // namespace agon
