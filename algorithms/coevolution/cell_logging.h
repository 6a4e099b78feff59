#pragma once

#include <vector>

#include "algorithms/coevolution/population.h"
#include "algorithms/core/algorithm.h"

namespace agon {

/// Gathers the metrics of all alive cells, whose `mixtures` come from Mixtures::all(). Collective; the messages are not
/// counted as traffic.
std::vector<CellMetrics> gather_cell_metrics(const World& world, const Population& generators,
                                             const Population& discriminators,
                                             const std::vector<GeneratorMixture>& mixtures);

}  // namespace agon
