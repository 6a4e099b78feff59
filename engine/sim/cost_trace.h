#pragma once

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/sim/comm_stats.h"
#include "engine/sim/simulated_clock.h"

namespace agon {

/// Records what the participants compute and send: the entries of the present iteration in order, sums since the
/// beginning of the run, and simulated time. All processes have the same journal, whichever participants they hold.
class Trace {
 public:
  explicit Trace(std::shared_ptr<const LinkSimulator> network) : clock_(std::move(network)) {}

  /// Begins an iteration, with an empty list of entries.
  void begin(int64_t iteration);
  /// Ends the iteration when the server and all `workers` are done or, if arrival() was called in it, when the server
  /// is.
  void finish(const std::vector<int64_t>& workers);

  /// Adds `times` more iterations like this one. The clock simulates some of them and assumes the same speed for the
  /// rest; returns how many it simulates.
  int64_t repeat(int64_t times, const std::vector<int64_t>& workers);

  /// Records a pass or a step of the server, or of every worker in the crew. Batched models call this.
  void compute(bool by_server, const std::string& network, double flops, double model_bytes);
  /// Sets the crew: the workers who compute from now on.
  void set_active_workers(std::vector<int64_t> workers);
  /// While paused, compute() records nothing: a process may need several passes for what is one pass of the whole crew.
  void pause(bool paused) { paused_ = paused; }

  /// The workers whose work compute() records now.
  std::vector<int64_t> active_workers() const { return paused_ ? std::vector<int64_t>{} : *active_workers_; }

  /// Records messages that are sent at the same time: first those to the server, then all others. `broadcast` as in
  /// Exchange.
  void send(std::vector<Transfer> messages, bool broadcast = false);
  /// Calls `work`, and records all messages that it sends as sent at the same time.
  template <class Send>
  void at_once(Send work) {
    pool_ = Exchange{.broadcast = true};
    work();
    const Exchange all = *std::exchange(pool_, std::nullopt);
    send(all.messages, all.broadcast);
  }

  /// The time at which `bytes` from `worker` would reach the server if nobody else sent anything.
  double arrival(int64_t worker, int64_t bytes);
  /// Those of `workers` whose `bytes` would reach the server before the iteration's deadline if all sent at the same
  /// time. The server waits until then for the others, who give up.
  std::vector<int64_t> in_time(const std::vector<int64_t>& workers, int64_t bytes);

  /// True if something that happens every `every` iterations (0: never) happens in this one.
  bool due(int64_t every);
  /// Announces that computations or messages may change at `iteration` for a reason that due() does not know.
  void differs_at(int64_t iteration) { alike_until_ = std::min(alike_until_, iteration); }
  /// The same for one that comes every `every` iterations, but is no part of the algorithm's period.
  void differs_every(int64_t every) {
    const int64_t since = iteration_ % every;
    differs_at(since == 0 ? iteration_ + 1 : iteration_ + every - since);
  }
  /// The next iteration that may differ from this one; those before it do not.
  int64_t alike_until() const { return alike_until_; }
  /// The longest of these intervals that due() was asked for in this iteration; 0: none.
  int64_t longest_period() const { return period_; }
  /// True if something was due in this iteration, or if nothing is ever due.
  bool ends_period() const { return period_ == 0 || due_; }

  using Entry = std::variant<ComputeEvent, Exchange>;
  const std::vector<Entry>& entries() const { return entries_; }
  const CommStats& comm_stats() const { return comm_stats_; }
  CommStats take_sums() { return std::exchange(comm_stats_, {}); }  ///< and starts new ones
  const SimulatedClock& clock() const { return clock_; }

  nlohmann::json to_json() const;  ///< sums and time, for checkpoints
  void restore(const nlohmann::json& state);

 private:
  void settle();

  std::vector<Entry> entries_;
  size_t settled_ = 0;  // how many entries are in the sums and in the clock
  CommStats comm_stats_;
  SimulatedClock clock_;
  int64_t iteration_ = 0, alike_until_ = 0, period_ = 0;
  std::shared_ptr<const std::vector<int64_t>> active_workers_ = std::make_shared<const std::vector<int64_t>>();
  std::optional<Exchange> pool_;
  bool paused_ = false, waits_ = true, due_ = false;
};

}  // namespace agon
