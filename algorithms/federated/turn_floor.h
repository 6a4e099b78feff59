// Keeps a schedule that chooses workers from leaving any of them out.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "algorithms/core/context.h"

namespace agon {

/// Holds the key with which the presets of a paper keep its schedule.
struct TurnFloorOptions {
  Keys keys;
  std::string where = keys.choice("algorithm.turn_floor", "always", {"always", "at-sites"},
                                  "When a schedule that selects workers must give each of them turns. With at-sites, "
                                  "the workers of a partitioned dataset follow the paper's rule alone.");
};

/// Guarantees every alive worker a minimum of turns, whatever a schedule prefers.
///
/// Let R be the fewest rounds in which all workers can have a turn. Each worker gets at least one turn in each of the
/// windows of rounds (0, R], (R, 2R], (2R, 4R], (4R, 8R], ... The windows do not depend on the length of the run, so
/// the guarantee also holds for a run that a deadline shortens or that is extended. They double, so that the few images
/// of a small site are not repeated until the generator copies them.
///
/// TurnFloorOptions can turn the floor off, if the algorithm declares them. A run whose checkpoint has no record of
/// turns keeps the schedule that it began with, without a floor.
class TurnFloor {
 public:
  /// Sets up the floor for a schedule that chooses `per_round` workers in each round, and registers its state.
  TurnFloor(TrainContext& context, int64_t per_round);
  TurnFloor(const TurnFloor&) = delete;

  /// Returns the workers of `round` (from 1), and records their turns. They are the `preferred` ones, except that those
  /// who had a turn in this window give their place to those who still need one, at an even pace.
  std::vector<int64_t> take_turns(int64_t round, std::vector<int64_t> preferred);
  /// Returns the number of rounds after which every worker has had `turns` turns, for 1 to 30 turns.
  int64_t rounds_for(int64_t turns) const;

 private:
  const TrainContext& context_;
  const int64_t first_window_;       // R, in rounds
  std::vector<int64_t> last_turns_;  // [N] round of each worker's latest turn, or 0; empty: there is no floor
};

}  // namespace agon
