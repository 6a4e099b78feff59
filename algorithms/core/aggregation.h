#pragma once

#include <string>
#include <vector>

#include "algorithms/core/context.h"

namespace agon {

/// Holds the rule by which the server aggregates feedback or models, and checks that it has enough workers.
class RobustAggregation {
 public:
  /// Reads the keys. `workers` take part in each `unit`, which is "batch" or "round". Throws Error(kUsage) if they are
  /// too few for the tolerance.
  RobustAggregation(const TrainContext& context, int64_t workers, std::string unit);
  /// Returns the keys algorithm.aggregation and algorithm.byzantine_tolerance.
  static std::vector<Settings::Option> options();

  /// Returns the rule.
  Aggregation::Rule rule() const { return aggregation_.rule; }
  /// Returns the rule and its tolerance for a unit with `workers`. Warns once if these have become too few.
  Aggregation over(int64_t workers);

 private:
  /// Returns how many workers the rule needs for its tolerance.
  int64_t min_workers() const;

  const World& world_;
  const std::string unit_;
  Aggregation aggregation_;
  bool warned_ = false;
};

}  // namespace agon
