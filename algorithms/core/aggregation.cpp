#include "algorithms/core/aggregation.h"

#include <spdlog/spdlog.h>

#include "algorithms/core/choices.h"

namespace agon {

std::vector<Settings::Option> RobustAggregation::options() {
  return {
      {"algorithm.aggregation", "\"mean\"",
       "Rule by which the server aggregates the feedback on one batch, or the models of a round: the mean, or the "
       "Byzantine-robust coordinate-wise median, trimmed mean or Krum, which weight all workers equally.",
       choice_names(kAggregationChoices)},
      {"algorithm.byzantine_tolerance", "0",
       "Number of Byzantine workers f that robust aggregation withstands; 0 means algorithm.byzantine_workers where "
       "that key exists, and 1 elsewhere."}};
}

RobustAggregation::RobustAggregation(const TrainContext& context, int64_t workers, std::string unit)
    : world_(context.world()), unit_(std::move(unit)) {
  const Settings& settings = context.settings();
  const char *const key = "algorithm.byzantine_tolerance", *const simulated = "algorithm.byzantine_workers";
  aggregation_.rule = settings.choice("algorithm.aggregation", kAggregationChoices);
  aggregation_.tolerate = settings.integer(key, 0, 1 << 20);
  if (aggregation_.tolerate == 0) aggregation_.tolerate = settings.has(simulated) ? settings.integer(simulated) : 1;
  if (workers < min_workers())
    fail(
        ErrorCode::kUsage,
        "algorithm.aggregation \"{}\" with {} = {} needs {} workers per {}, but there may be only {}; use more workers "
        "per {} or a smaller tolerance",
        settings.text("algorithm.aggregation"), key, aggregation_.tolerate, min_workers(), unit_, workers, unit_);
  if (rule() == Aggregation::Rule::kTrimmedMean && aggregation_.tolerate == 0 && world_.screening() &&
      world_.is_server())
    spdlog::warn("algorithm.aggregation \"trimmed-mean\" trims nothing; set {} to at least 1", key);
}

int64_t RobustAggregation::min_workers() const {
  if (rule() == Aggregation::Rule::kMean) return 0;
  return 2 * aggregation_.tolerate + (rule() == Aggregation::Rule::kKrum ? 3 : 1);
}

Aggregation RobustAggregation::over(int64_t workers) {
  if (workers < min_workers() && !std::exchange(warned_, true) && world_.is_server())
    spdlog::warn(
        "iteration {}: a {} has only {} workers, but robust aggregation needs {} to tolerate {} Byzantine ones; "
        "attacks can now affect the generator",
        world_.iteration(), unit_, workers, min_workers(), aggregation_.tolerate);
  return aggregation_;
}

}  // namespace agon
