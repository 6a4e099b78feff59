// Keeps the set of alive workers consistent across ranks while workers fail and join.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "algorithms/core/faults.h"
#include "algorithms/core/program.h"
#include "algorithms/train/observer.h"
#include "kernels/error.h"

namespace agon {

class Checkpointer;
class RunState;

/// Reports that process failures have left the run without workers.
class AllWorkersFailed : public Error {
 public:
  using Error::Error;
};

/// Removes and adds workers during a run: simulated failures and joins from the FaultSchedule, real process failures
/// (fail-stop), and sites that rejoin. All methods that change membership are
/// collective.
class MembershipManager {
 public:
  /// Sets the workers that the run starts with. `algorithm` is built with all of them, so this takes out those that the
  /// FaultSchedule adds only at a later iteration, and those whose process is not connected. Neither is reported as an
  /// event; all later changes go to Observer::on_event(). If the run `rolls_back` to a checkpoint, disconnected workers
  /// stay until roll_back() reports them as lost. The references must outlive this object.
  MembershipManager(const Settings& settings, TrainContext& context, Program& program, const Observers& observers,
                    const Checkpointer& checkpointer, bool rolls_back);

  /// Returns whether the run has a worker.
  bool can_continue() const { return context_.membership().size() > 0; }

  /// Applies the failures and joins that are scheduled after the current iteration.
  void apply_schedule();

  /// Logs the workers' messages that were dropped as invalid since the last call, and records them as events. Not
  /// collective.
  void report_incidents();

  /// Recovers from a ProcessFailure: removes the failed processes' workers with their shards, and abandons the
  /// interrupted iteration. Updates that were already applied are kept. All ranks continue from rank 0's iteration.
  /// Throws AllWorkersFailed if no worker remains, and Error(kRun) if the ranks' states cannot be reconciled. These
  /// errors recommend `last_checkpoint` unless it is empty.
  void remove_failed_workers(const std::string& last_checkpoint);

  /// Readmits `ranks`, which have reconnected, between two iterations. Rank 0 broadcasts the run's state, and their
  /// workers rejoin with copies of an alive worker's shared models, and with their own state from their rank's last
  /// checkpoint. Throws InvalidState if the settings do not permit that.
  void readmit(const std::vector<int>& ranks);

  /// Updates membership after a checkpoint was loaded: removes `workers_without_state` and the workers of disconnected
  /// ranks. With `rejoin`, all workers of connected ranks then rejoin, even if they had failed before the checkpoint.
  void resume(const std::vector<int64_t>& workers_without_state, bool rejoin);

  /// Works like resume() after a rollback, but throws AllWorkersFailed if no worker is connected.
  void roll_back(const std::vector<int64_t>& workers_without_state);

  /// Checks that this rank agrees with rank 0 on the iteration, the alive workers and the traffic. Collective: every
  /// rank must call it. Throws Error(kRun) otherwise.
  void check_consistency() const;

  /// Returns all events so far, in order.
  const std::vector<Event>& events() const { return events_; }
  /// Replaces the events with those of a checkpoint.
  void set_events(std::vector<Event> events) { events_ = std::move(events); }

 private:
  /// Makes the surviving ranks adopt rank 0's iteration and state. Returns the workers that any of them has already
  /// removed, sorted. `advice` is appended to an error message.
  std::vector<int64_t> resynchronize(const std::string& advice);
  /// Takes over the server's opinion of which workers are `alive`. Throws InvalidState if that would change which local
  /// workers have a replica.
  void set_alive(const RunState& state, const std::vector<int64_t>& alive);
  /// Adds the removed workers of the ranks that `is_back` selects, unless the schedule excludes them. Collective.
  void rejoin_workers(const std::function<bool(int rank)>& is_back);
  /// Adds `worker` with copies of the shared models of `source`, and gives it its own state. Collective.
  void add_worker(int64_t worker, int64_t source);
  /// Returns whether the process of `worker` is connected.
  bool is_connected(int64_t worker) const;
  /// Stores an event and passes it to the observers.
  void record(const Event& event);

  TrainContext& context_;
  Program& program_;
  const Observers& observers_;
  const Checkpointer& checkpointer_;
  const FaultSchedule schedule_;
  std::vector<Event> events_;
};

}  // namespace agon
