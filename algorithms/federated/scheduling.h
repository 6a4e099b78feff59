#pragma once

#include <string>
#include <vector>

#include "algorithms/core/context.h"
#include "algorithms/federated/turn_floor.h"

namespace agon {

/// Lists the client selection policies of Ren et al. 2021 (section II.B and Figure 6), who call workers "devices".
enum class ScheduleKind {
  kAll,               ///< every worker
  kRoundRobin,        ///< consecutive groups in turn
  kProportionalFair,  ///< highest uplink rate relative to the worker's own mean
  kBestChannels,      ///< highest uplink rate
};

/// Lists the values of algorithm.schedule.
inline constexpr Choice<ScheduleKind> kScheduleChoices[] = {{"all", ScheduleKind::kAll},
                                                            {"round-robin", ScheduleKind::kRoundRobin},
                                                            {"proportional-fair", ScheduleKind::kProportionalFair},
                                                            {"best-channels", ScheduleKind::kBestChannels}};

/// Returns `fraction` of N workers, rounded, at least one.
int64_t selected_count(double fraction, int64_t N);

/// Returns the workers selected for `round`, in ascending order: `fraction` (0, 1] of `alive`, rounded, at least one. A
/// pure function, so that a resumed run selects the same workers.
std::vector<int64_t> select_clients(ScheduleKind kind, double fraction, int64_t round,
                                    const std::vector<int64_t>& alive, const LinkSimulator& links);

/// Holds the keys of Schedule.
struct ScheduleOptions {
  Keys keys;
  ScheduleKind kind = keys.choice(
      "algorithm.schedule", "all", kScheduleChoices,
      "Policy that selects the workers of a round if algorithm.client_fraction is below 1; proportional-fair equals "
      "round-robin unless sim.fading is on, and best-channels requires sim.kind = \"cell\".");
  double client_fraction = keys.number("algorithm.client_fraction", 1, {1e-6, 1},
                                       "Fraction of the workers that algorithm.schedule selects in each round.");
  TurnFloorOptions floor{keys};
};

/// Selects the workers of each round, with a TurnFloor.
class Schedule {
 public:
  /// Reads the keys. Throws Error(kUsage) if they contradict each other or sim.kind.
  explicit Schedule(TrainContext& context);

  /// Returns the workers selected for the current iteration, in ascending order.
  std::vector<int64_t> clients(World& world);
  /// Returns how many of `alive` workers a round has.
  int64_t size_among(int64_t alive) const { return selected_count(fraction_, alive); }
  /// Returns the number of rounds after which every worker has had `turns` turns.
  int64_t rounds_for(int64_t turns) const { return floor_.rounds_for(turns); }

 private:
  const ScheduleKind kind_;
  const double fraction_;
  const LinkSimulator& links_;
  TurnFloor floor_;
};

/// Returns `fraction` of `alive` in ascending order, picked greedily so that all classes are trained on equally
/// (balanced sampling, Guirguis et al. 2020). `class_counts` is [N][classes]. `turns` [N] counts the rounds in which
/// each worker has trained, and is incremented for the selected ones.
std::vector<int64_t> balanced_sample(double fraction, const std::vector<int64_t>& alive,
                                     const std::vector<std::vector<int64_t>>& class_counts,
                                     std::vector<int64_t>& turns);

/// Tracks balanced sampling of a fraction of the workers across rounds, with a TurnFloor: balance alone would never
/// pick a worker whose classes the others have too, if those also have a rarer one.
class BalancedSchedule {
 public:
  /// Registers its state and begins the first round.
  BalancedSchedule(TrainContext& context, double fraction);
  /// Returns the workers of the current round that are still alive.
  const std::vector<int64_t>& clients();
  /// Chooses the workers for `round` (from 1), in ascending order, without beginning it.
  std::vector<int64_t> next(int64_t round);
  /// Returns the number of rounds after which every worker has had `turns` turns.
  int64_t rounds_for(int64_t turns) const { return floor_.rounds_for(turns); }
  /// Begins a round with `clients`.
  void begin(std::vector<int64_t> clients);
  /// Raises the turn counts of newly joined `clients` to the minimum of the others, so that they do not catch up on
  /// missed rounds.
  void add_clients(const std::vector<int64_t>& clients);

 private:
  TrainContext& context_;
  const double fraction_;
  TurnFloor floor_;
  std::vector<int64_t> turns_;    // [N] rounds trained
  std::vector<int64_t> clients_;  // of the current round
};

}  // namespace agon
