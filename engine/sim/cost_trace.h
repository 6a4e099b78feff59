#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/io/untrusted_json.h"
#include "engine/sim/comm_stats.h"
#include "engine/sim/simulated_clock.h"

namespace agon {

/// Records what the participants compute and send: the events of the current iteration in order, the totals since the
/// start of the run, and the simulated time. Every rank holds the same trace, whichever participants it runs.
class CostTrace {
 public:
  /// Holds one event of an iteration.
  using Entry = std::variant<ComputeEvent, Exchange>;

  /// Creates an empty trace whose clock runs on `network`.
  explicit CostTrace(std::shared_ptr<const LinkSimulator> network) : clock_(std::move(network)) {}

  /// Starts `iteration` and clears entries().
  void begin(int64_t iteration);
  /// Ends the iteration at the simulated time when the server and all `workers` are done. An asynchronous iteration
  /// (one that called arrival_time()) waits only for the server.
  void finish(const std::vector<int64_t>& workers);
  /// Returns the iteration being recorded.
  int64_t iteration() const { return iteration_; }

  /// Records a forward pass, backward pass or optimizer step of the server or of each active worker. `flops`,
  /// `model_bytes` and the optimizer's `steps` are per participant. Called by BatchedModel.
  void record_compute(bool by_server, const std::string& network, double flops, double model_bytes, int64_t steps = 0);
  /// Sets the workers that record_compute() charges from now on.
  void set_active_workers(std::vector<int64_t> workers);
  /// Returns the workers that record_compute() charges; empty while paused.
  std::vector<int64_t> active_workers() const { return paused_ ? std::vector<int64_t>{} : *active_workers_; }
  /// Pauses or resumes recording. A rank that runs one logical step in several chunks records only the first.
  void pause(bool paused) { paused_ = paused; }

  /// Records concurrent messages as up to two exchanges: those to the server, then all others. `broadcast` is as in
  /// Exchange. Throws Error(kUsage) for an unknown worker or a message to its own sender.
  void record_send(std::vector<Transfer> messages, bool broadcast = false);
  /// Calls `body` and records all messages that it sends as concurrent, like an NCCL group call.
  template <class Body>
  void concurrently(Body body) {
    group_ = Exchange{.broadcast = true};
    body();
    const Exchange all = *std::exchange(group_, std::nullopt);
    record_send(all.messages, all.broadcast);
  }

  /// Returns the simulated time in seconds at which `bytes` from `worker` would reach the server over an idle network.
  /// Marks the iteration as asynchronous.
  double arrival_time(int64_t worker, int64_t bytes);

  // `agon plan` runs only one of each series of identical iterations. These functions tell it where a series ends.

  /// Returns true if the iteration is a multiple of `every` (never if `every` is 0), and registers that period.
  bool due(int64_t every);
  /// Declares that computation or traffic may change at `iteration`, for a reason that due() does not cover. Has no
  /// effect after that iteration.
  void mark_change_at(int64_t iteration) {
    if (iteration >= iteration_) next_change_ = std::min(next_change_, std::max(iteration, iteration_ + 1));
  }
  /// Declares that every `every`-th iteration has other costs. Unlike due(), it does not affect longest_period().
  void mark_change_every(int64_t every) {
    const int64_t since = iteration_ % every;
    mark_change_at(since == 0 ? iteration_ + 1 : iteration_ + every - since);
  }
  /// Returns the first later iteration that may differ from this one.
  int64_t next_change() const { return next_change_; }
  /// Returns the longest period passed to due() in this iteration, or 0 if there was none.
  int64_t longest_period() const { return period_; }
  /// Returns true if due() returned true in this iteration, or if no period was registered.
  bool ends_period() const { return period_ == 0 || due_; }
  /// Records `times` further copies of this iteration. Simulates the clock for the first few and extrapolates the
  /// rest. Returns the number simulated.
  int64_t repeat(int64_t times, const std::vector<int64_t>& workers);

  /// Returns the events of the current iteration in order.
  const std::vector<Entry>& entries() const { return entries_; }
  /// Returns the totals since the start of the run or the last take_comm_stats().
  const CommStats& comm_stats() const { return comm_stats_; }
  /// Returns the totals and resets them to zero.
  CommStats take_comm_stats() { return std::exchange(comm_stats_, {}); }
  /// Returns the simulated clock.
  const SimulatedClock& clock() const { return clock_; }

  /// Serializes the totals and the clock for a checkpoint.
  nlohmann::json to_json() const;
  /// Restores the output of to_json() and clears entries().
  void restore(const UntrustedJson& state);

 private:
  /// Adds the entries recorded since the last flush to the traffic totals, and advances the clock by them. This is
  /// deferred because record_compute() may add further work to a pending entry.
  void flush();

  std::vector<Entry> entries_;
  size_t flushed_ = 0;  // number of entries already applied
  CommStats comm_stats_;
  SimulatedClock clock_;
  int64_t iteration_ = 0;
  int64_t next_change_ = 0;
  int64_t period_ = 0;
  std::shared_ptr<const std::vector<int64_t>> active_workers_ = std::make_shared<const std::vector<int64_t>>();
  std::optional<Exchange> group_;  // collects messages inside concurrently()
  bool paused_ = false;
  bool synchronous_ = true;
  bool due_ = false;
};

}  // namespace agon
