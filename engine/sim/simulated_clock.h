#pragma once

#include <memory>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/sim/comm_stats.h"
#include "engine/sim/link_simulator.h"

namespace agon {

/// Simulated time: when each participant finishes its work, on the machines and links of a LinkSimulator. Each
/// participant has a clock, and waits only for messages that it receives.
///   links   the cable at each end of a message carries one after the other at its full speed; a message has arrived
///           when both have carried it
///   cell    participants that send at once share the band; a broadcast is one transmission, as slow as the worst
///           receiver; messages between devices go up and down
class SimulatedClock {
 public:
  explicit SimulatedClock(std::shared_ptr<const LinkSimulator> network);

  const LinkSimulator& network() const { return *network_; }
  /// Adds a computation, or messages, of this iteration.
  void advance(const ComputeEvent& work, int64_t iteration);
  void advance(const Exchange& exchange, int64_t iteration);
  /// The server waits for `late` workers until the iteration's deadline, when they give up.
  void wait_until_deadline(const std::vector<int64_t>& late);
  /// Ends the iteration at the time when the server and all of `awaited` are done.
  void finish(const std::vector<int64_t>& awaited);

  /// Advances every clock by `times` times the time that has passed since `then`, an earlier copy of this object.
  void go_on(const SimulatedClock& then, double times);

  /// The time at which the latest iteration ended.
  double seconds() const { return seconds_; }
  /// The time at which a participant finishes everything so far, and how long it has computed since the latest
  /// iteration ended.
  double ready(int64_t participant) const { return times_[participant + 1].ready; }
  double computed(int64_t participant) const { return times_[participant + 1].computed; }

  nlohmann::json to_json() const;
  void restore(const nlohmann::json& state);

 private:
  /// For the server (0) and the workers (1 .. N): the time in seconds until which it computes or waits, sends, and
  /// receives.
  struct Times {
    double ready = 0, sends = 0, receives = 0;
    double computed = 0;  // in this iteration
  };
  Times& of(int64_t participant) { return times_[participant + 1]; }

  std::shared_ptr<const LinkSimulator> network_;
  std::vector<Times> times_;
  double seconds_ = 0;
};

}  // namespace agon
