// Simulated worker failures (fail-stop) and joins.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

#include "algorithms/core/algorithm.h"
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

  /// Returns all events, ordered by iteration.
  const std::vector<Event>& events() const { return events_; }
  /// Returns the events that take effect after `iteration`.
  std::vector<Event> at(int64_t iteration) const;
  /// Returns the workers that take part in `iteration` (from 1), in ascending order.
  std::vector<int64_t> alive(int64_t iteration) const;

 private:
  std::vector<int64_t> initial_;  ///< Workers of the first iteration.
  std::vector<Event> events_;
};

}  // namespace agon
