#include "algorithms/gan/aggregation.h"
#include "kernels/runtime/log.h"

namespace agon {

RobustAggregation::RobustAggregation(const TrainContext& context, int64_t workers, std::string unit,
                                     int64_t default_tolerance)
    : world_(context.world()), unit_(std::move(unit)) {
  const auto& options = context.settings().get<AggregationOptions>();
  const char* const key = "algorithm.byzantine_tolerance";
  aggregation_.rule = options.rule;
  aggregation_.tolerate = options.tolerance > 0 ? options.tolerance : default_tolerance;
  if (workers < min_workers())
    fail(
        ErrorCode::kUsage,
        "algorithm.aggregation \"{}\" with {} = {} needs {} workers per {}, but there may be only {}; use more workers "
        "per {} or a smaller tolerance",
        options.rule.name, key, aggregation_.tolerate, min_workers(), unit_, workers, unit_);
  if (rule() == Aggregation::Rule::kTrimmedMean && aggregation_.tolerate == 0 && world_.screening() &&
      world_.is_server())
    log_warning("algorithm.aggregation \"trimmed-mean\" trims nothing; set {} to at least 1", key);
}

int64_t RobustAggregation::min_workers() const {
  if (rule() == Aggregation::Rule::kMean) return 0;
  return 2 * aggregation_.tolerate + (rule() == Aggregation::Rule::kKrum ? 3 : 1);
}

Aggregation RobustAggregation::over(int64_t workers) {
  if (workers < min_workers() && !std::exchange(warned_, true) && world_.is_server())
    log_warning(
        "iteration {}: a {} has only {} workers, but robust aggregation needs {} to tolerate {} Byzantine ones; "
        "attacks can now affect the generator",
        world_.iteration(), unit_, workers, min_workers(), aggregation_.tolerate);
  return aggregation_;
}

}  // namespace agon
