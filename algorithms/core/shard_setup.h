// Turns a run's data into the shards that its networks take.
#pragma once

#include "algorithms/core/context.h"
#include "algorithms/core/data_shape.h"

namespace agon {

/// Throws Error(kUsage) if the `settings` do not suit `data`, for example if they ask for differential privacy but the
/// data are not summaries. Warns on `rank` 0 about sites whose samples do not all count.
void check_training_data(const Settings& settings, const DataSource& data, int rank);

/// Uploads the samples of this process's workers, with their masks and conditions.
std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataSource& data);
/// Returns shards without samples, for a dry run.
std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataShape& data);

}  // namespace agon
