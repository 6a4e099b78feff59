#include "algorithms/gan/aggregation.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "algorithms/core/faults.h"
#include "algorithms/core/options.h"
#include "engine/text.h"

namespace agon {

int64_t fewest_alive_workers(const TrainContext& context) {
  const int64_t iterations = iterations_of(context.settings());
  const FaultSchedule faults(context.settings(), context.gan().workers, iterations, context.gan().seed);
  int64_t fewest = std::ssize(faults.alive(1));
  for (const Event& event : faults.events())
    if (event.iteration < iterations) fewest = std::min(fewest, std::ssize(faults.alive(event.iteration + 1)));
  return fewest;
}

RobustAggregation::RobustAggregation(const TrainContext& context, int64_t workers, std::string unit,
                                     int64_t default_tolerance)
    : world_(context.world()), unit_(std::move(unit)) {
  const auto& options = context.settings().get<AggregationOptions>();
  const char* const key = "algorithm.byzantine_tolerance";
  aggregation_.rule = options.rule;
  aggregation_.tolerate = options.tolerance > 0 ? options.tolerance : std::max<int64_t>(1, default_tolerance);
  if (workers >= min_workers()) return;
  std::vector<std::string> remedies = {"more workers"};
  for (const auto& [setting, remedy] : {std::pair{"algorithm.kappa", "a smaller algorithm.kappa"},
                                        {"algorithm.client_fraction", "a larger algorithm.client_fraction"}})
    if (context.settings().has(setting) && context.settings().raw(setting) != 1) remedies.emplace_back(remedy);
  if (fewest_alive_workers(context) < context.gan().workers)
    remedies.emplace_back("fewer scheduled failures and joins");
  remedies.emplace_back(aggregation_.tolerate > 1 ? "a smaller tolerance" : "the rule \"mean\"");
  fail(ErrorCode::kUsage,
       "algorithm.aggregation \"{}\" with {} = {} needs {} workers per {}, but there may be only {}; use {}",
       options.rule.name, key, aggregation_.tolerate, min_workers(), unit_, workers, format_list(remedies, "or"));
}

int64_t RobustAggregation::min_workers() const {
  if (rule() == Aggregation::Rule::kMean) return 0;
  return 2 * aggregation_.tolerate + (rule() == Aggregation::Rule::kKrum ? 3 : 1);
}

Aggregation RobustAggregation::over(int64_t workers) const {
  if (workers < min_workers())
    fail(ErrorCode::kRun,
         "iteration {}: algorithm.aggregation needs {} workers per {} to withstand {} Byzantine, but failures have "
         "left {}; "
         "resume the run when the missing workers are back, or start one with more workers",
         world_.iteration(), min_workers(), unit_, aggregation_.tolerate, workers);
  return aggregation_;
}

}  // namespace agon
