#include "algorithms/gan/aggregation.h"

#include <algorithm>

namespace agon {

RobustAggregation::RobustAggregation(const TrainContext& context, int64_t workers, std::string unit,
                                     int64_t default_tolerance)
    : world_(context.world()), unit_(std::move(unit)) {
  const auto& options = context.settings().get<AggregationOptions>();
  const char* const key = "algorithm.byzantine_tolerance";
  aggregation_.rule = options.rule;
  aggregation_.tolerate = options.tolerance > 0 ? options.tolerance : std::max<int64_t>(1, default_tolerance);
  if (workers < min_workers())
    fail(
        ErrorCode::kUsage,
        "algorithm.aggregation \"{}\" with {} = {} needs {} workers per {}, but there may be only {}; use more workers "
        "per {}{}",
        options.rule.name, key, aggregation_.tolerate, min_workers(), unit_, workers, unit_,
        aggregation_.tolerate > 1 ? " or a smaller tolerance" : ", or the rule \"mean\"");
}

int64_t RobustAggregation::min_workers() const {
  if (rule() == Aggregation::Rule::kMean) return 0;
  return 2 * aggregation_.tolerate + (rule() == Aggregation::Rule::kKrum ? 3 : 1);
}

Aggregation RobustAggregation::over(int64_t workers) const {
  if (workers >= min_workers()) return aggregation_;
  const Membership& members = world_.membership();
  const bool has_lost_workers = std::ssize(members.alive()) < members.workers();
  // A dry run loses only the workers that the settings tell it to.
  const bool is_failure = has_lost_workers && world_.device().holds_data();
  fail(is_failure ? ErrorCode::kRun : ErrorCode::kUsage,
       "algorithm.aggregation needs {} workers per {} to withstand {} Byzantine, but has only {}; {}", min_workers(),
       unit_, aggregation_.tolerate, workers,
       has_lost_workers
           ? "resume the run when the missing workers are back, or start one with more workers or fewer failures"
           : "raise algorithm.client_fraction or world.workers");
}

}  // namespace agon
