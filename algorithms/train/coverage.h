// Checks before a run starts that it will use all its data.
#pragma once

#include <cstdint>

#include "algorithms/core/data_shape.h"
#include "engine/config/settings.h"

namespace agon {

/// The number of turns that a budget, run.tflop or run.minutes, must pay for each worker.
inline constexpr int64_t kBudgetTurns = 3;

/// Returns Program::min_iterations() for `turns`, under the complete `settings`. Throws Error(kUsage) for invalid
/// settings.
int64_t min_iterations(const Settings& settings, const DataShape& data, int64_t turns);

/// Throws Error(kUsage), with the remedy, if a new run would leave data unused. `open` are the user's settings, and
/// `complete` those that were chosen from them.
///
/// A budget must pay for kBudgetTurns turns of each worker, and a fixed run.iterations for one. Only a paper's
/// algorithm on a partitioned dataset may stop at any fixed iteration, as experiments need. The networks must take the
/// data's conditions, unless the user has set gan.condition_channels to 0.
void check_uses_all_data(const Settings& open, const Settings& complete, const DataShape& data);

}  // namespace agon
