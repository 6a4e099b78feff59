#pragma once

#include <string>
#include <vector>

#include "algorithms/core/context.h"

namespace agon {

/// Which devices take part in a round (Ren et al. 2021, section II.B and Figure 6).
enum class ScheduleKind {
  kAll,
  kRoundRobin,        ///< one group after the other
  kProportionalFair,  ///< channels that are best compared with their own mean: each device gets its turn
  kBestChannels,      ///< the best channels
};

/// The scheduled devices of a round, ascending: a pure function of the round, so that a resumed run schedules alike.
/// `ratio` in (0, 1] of the living are scheduled, rounded, at least one.
std::vector<int64_t> select_devices(ScheduleKind kind, double ratio, int64_t round, const std::vector<int64_t>& alive,
                                    const LinkSimulator& network);

/// The schedule that algorithm.schedule and algorithm.client_fraction set.
class Schedule {
 public:
  explicit Schedule(const TrainContext& context);
  static std::vector<Settings::Option> options();

  /// The scheduled devices of the present round.
  std::vector<int64_t> devices(World& world) const;

 private:
  const ScheduleKind kind_;
  const double ratio_;
  const LinkSimulator& network_;
};

/// Balanced sampling (Guirguis et al. 2020): the devices of a round are chosen one after the other, so that all classes
/// are trained on alike. `turns` [N] counts the rounds that each device has trained, including this one.
std::vector<int64_t> balanced_sample(double ratio, const std::vector<int64_t>& alive,
                                     const std::vector<std::vector<int64_t>>& class_counts,
                                     std::vector<int64_t>& turns);

/// Balanced sampling from round to round, of the share algorithm.client_fraction of the devices.
class BalancedSchedule {
 public:
  explicit BalancedSchedule(TrainContext& context);
  /// The devices of the present round that are still living.
  const std::vector<int64_t>& devices();
  /// Those that the next round should have.
  std::vector<int64_t> next() const;
  /// Begins a round with these.
  void begin(std::vector<int64_t> devices);
  /// Who has just joined takes turns with the others, and does not make up for those that it has missed.
  void add_devices(const std::vector<int64_t>& devices);

 private:
  TrainContext& context_;
  const double ratio_;
  std::vector<int64_t> turns_, devices_;
};

}  // namespace agon
