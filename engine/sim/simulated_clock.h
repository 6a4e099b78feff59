#pragma once

#include <memory>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "engine/io/untrusted_json.h"
#include "engine/sim/comm_stats.h"
#include "engine/sim/link_simulator.h"

namespace agon {

/// Tracks simulated time on the machines and links of a LinkSimulator. Each participant has its own clock and waits
/// only for the messages that it receives.
///   links  The link at each end carries messages one after another at full speed. A message arrives when both links
///          have carried it, plus the latency.
///   cell   Concurrent senders share the band. A broadcast is one transmission at the rate of the slowest receiver.
///          Messages between workers use the uplink and then the downlink.
class SimulatedClock {
 public:
  /// Starts all clocks at 0.
  explicit SimulatedClock(std::shared_ptr<const LinkSimulator> network);

  /// Returns the simulated deployment.
  const LinkSimulator& network() const { return *network_; }
  /// Advances the clocks of the participants in `event` by its duration.
  void advance(const ComputeEvent& event, int64_t iteration);
  /// Advances the clock of each receiver to the arrival of its last message.
  void advance(const Exchange& exchange, int64_t iteration);
  /// Ends the iteration at the time when the server and all `awaited` workers are done.
  void finish(const std::vector<int64_t>& awaited);
  /// Advances every clock by `factor` times its progress since `earlier`, a previous copy of this object.
  void extrapolate(const SimulatedClock& earlier, double factor);

  /// Returns the time in seconds at which the last iteration ended.
  double seconds() const { return seconds_; }
  /// Returns the time in seconds at which `participant` completes everything recorded so far.
  double ready(int64_t participant) const { return times_[participant + 1].ready; }

  /// Serializes the clocks for a checkpoint.
  nlohmann::json to_json() const;
  /// Restores the output of to_json().
  void restore(const UntrustedJson& state);

 private:
  /// Holds the clocks of one participant, in seconds.
  struct Times {
    double ready = 0;     ///< end of its computing and waiting
    double sends = 0;     ///< time until which its outgoing link is busy
    double receives = 0;  ///< time until which its incoming link is busy
  };
  /// Returns the clocks of a worker or of kServer.
  Times& times_of(int64_t participant) { return times_[participant + 1]; }

  std::shared_ptr<const LinkSimulator> network_;
  std::vector<Times> times_;  // [1 + N], the server first
  double seconds_ = 0;
};

}  // namespace agon
