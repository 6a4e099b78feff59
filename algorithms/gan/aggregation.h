#pragma once

#include <string>
#include <vector>

#include "algorithms/core/context.h"

namespace agon {

namespace detail {

/// Lists the values of algorithm.aggregation.
inline constexpr Choice<Aggregation::Rule> kAggregationChoices[] = {{"mean", Aggregation::Rule::kMean},
                                                                    {"median", Aggregation::Rule::kMedian},
                                                                    {"trimmed-mean", Aggregation::Rule::kTrimmedMean},
                                                                    {"krum", Aggregation::Rule::kKrum}};

}  // namespace detail

/// Holds the keys of RobustAggregation.
struct AggregationOptions {
  Keys keys;
  Choice<Aggregation::Rule> rule = keys.choice(
      "algorithm.aggregation", "mean", detail::kAggregationChoices,
      "Rule by which the server aggregates the feedback on one batch, or the models of a round: the mean, or the "
      "Byzantine-robust coordinate-wise median, trimmed mean or Krum, which weight all workers equally.");
  int64_t tolerance = keys.integer("algorithm.byzantine_tolerance", 0, {0, 1 << 20},
                                   "Number of Byzantine workers f that robust aggregation withstands; 0 means "
                                   "algorithm.byzantine_workers where that key is positive, and 1 elsewhere.");
};

/// Returns the smallest number of workers that the scheduled failures and joins leave in any iteration. Throws
/// Error(kUsage) if they are impossible.
int64_t fewest_alive_workers(const TrainContext& context);

/// Holds the rule by which the server aggregates feedback or models, and checks that it has enough workers.
class RobustAggregation {
 public:
  /// Reads AggregationOptions. `workers` is the smallest number of workers whose values are aggregated for each `unit`,
  /// "batch" or "round". `default_tolerance`, but at least 1, applies if algorithm.byzantine_tolerance is 0. Throws
  /// Error(kUsage) if there are too few workers for that tolerance.
  RobustAggregation(const TrainContext& context, int64_t workers, std::string unit, int64_t default_tolerance = 1);

  /// Returns the rule.
  Aggregation::Rule rule() const { return aggregation_.rule; }
  /// Returns the rule and its tolerance, for aggregating over `workers` workers. Throws Error(kRun) if failures
  /// have left too few.
  Aggregation over(int64_t workers) const;

 private:
  /// Returns how many workers the rule needs for its tolerance.
  int64_t min_workers() const;

  const World& world_;
  const std::string unit_;
  Aggregation aggregation_;
};

}  // namespace agon
