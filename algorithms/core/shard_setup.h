// Turns a run's data into the shards that its networks take.
#pragma once

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"

namespace agon {

/// Throws Error(kUsage) if a worker of `sites` has no samples. On `rank` 0, warns about sites whose reported number of
/// samples is so large that it is capped.
void check_sites(const Sites& sites, int rank);

/// Uploads the samples of this process's workers, with their masks and conditions.
std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataSource& data);
/// Returns shards without samples, for a dry run.
std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataShape& data);

}  // namespace agon
