// Simulated worker failures (fail-stop) and joins.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/program.h"
#include "algorithms/core/run_schedule.h"
#include "engine/config/settings.h"
#include "engine/io/untrusted_json.h"

namespace agon {

/// Returns events as [{"iteration", "worker", "kind"}, ...], with "site" and "detail" where they are set.
nlohmann::json to_json(const std::vector<Event>& events);
/// Parses the output of to_json() in a run of `workers`. Throws InvalidState.
std::vector<Event> events_from_json(const UntrustedJson& list, int64_t workers);

/// Lists the simulated failures and joins of a run. They depend only on the settings and the seed, so every rank, a dry
/// run and a resumed run agree on them.
class FaultSchedule {
 public:
  /// Builds the schedule from world.crash, world.crash_every and world.join.
  /// Throws Error(kUsage) if it is impossible, for example if a worker fails twice or does not exist.
  FaultSchedule(const Settings& settings, int64_t workers, int64_t iterations, uint64_t seed);

  /// Returns whether the events are spread over the run (world.crash_every = "auto"). This class then counts in planned
  /// iterations (see RunSchedule), so that the events move closer together if a deadline shortens the run.
  bool scales_with_run() const { return scales_with_run_; }
  /// Converts an `iteration` of the `run` to the iterations in which this schedule counts; see scales_with_run().
  int64_t position(const RunSchedule& run, int64_t iteration) const {
    return scales_with_run_ ? run.position(iteration) : iteration;
  }

  /// Returns all events, ordered by iteration.
  const std::vector<Event>& events() const { return events_; }
  /// Returns the events that take effect after `iteration` of the `run`. Their Event::iteration is set to `iteration`.
  std::vector<Event> at(const RunSchedule& run, int64_t iteration) const;
  /// Returns the workers that take part in `iteration` (from 1), in ascending order.
  std::vector<int64_t> alive(int64_t iteration) const;

 private:
  bool scales_with_run_;
  std::vector<int64_t> initial_;  ///< Workers of the first iteration.
  std::vector<Event> events_;
};

}  // namespace agon
