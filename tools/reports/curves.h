// Scores over the course of runs, and their statistics over seeds.
#pragma once

#include <array>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "tools/app/scores.h"
#include "tools/reports/chart.h"

namespace agon::cli {

/// Lists the measures of a run's progress, against which its scores can be drawn.
inline constexpr std::array kProgress{"iteration", "bytes", "flops", "seconds_training", "seconds_simulated"};

/// Holds a column for each of kProgress and each score that a run has, with a value for each of its evaluations. A
/// score that an evaluation lacks is NaN.
using Curves = std::map<std::string, std::vector<double>>;
/// Holds one value for each seed.
using BySeed = std::map<int64_t, double>;

/// Returns the curves in the `metrics` of a run, without the evaluations that are not comparable with that in its
/// `summary`, and without unreliable scores.
Curves curves_of(const std::vector<nlohmann::json>& metrics, const nlohmann::json& summary);

/// Returns the mean of `score` over `runs` against the mean of `x`, with a band of one standard deviation, at the
/// iterations at which all runs have both. Runs that never have them are left out.
Series mean_curve(const std::vector<Curves>& runs, const std::string& x, const std::string& score);

/// Returns the mean of `score` over the evaluations in the last fifth of the iterations, which is less noisy than the
/// last one. Returns NaN if there is none.
double final_score(const Curves& run, const std::string& score);

/// Returns the options of a paper's chart of `score` against `x`, which is one of kProgress or a key.
ChartOptions figure_options(const std::string& score, const std::string& x);

/// Holds the result of a paired t-test.
struct PairedTest {
  int64_t seeds = 0;      ///< those that both sides have
  double difference = 0;  ///< mean of first - second
  double stddev = 0;      ///< of the differences
  double second = 0;      ///< mean of the second side
  /// Two-sided p-value for a mean difference of 0. Unset with fewer than two seeds, and if all differences are equal
  /// and not 0.
  std::optional<double> p = {};
};
/// Compares two points on their common seeds.
PairedTest paired_test(const BySeed& first, const BySeed& second);

}  // namespace agon::cli
