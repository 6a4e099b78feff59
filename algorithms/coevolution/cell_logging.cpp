#include "algorithms/coevolution/cell_logging.h"

#include <cmath>
#include <limits>

#include "engine/distributed/collectives.h"

namespace agon {

std::vector<CellMetrics> gather_cell_metrics(const World& world, const Population& generators,
                                             const Population& discriminators,
                                             const std::vector<GeneratorMixture>& mixtures) {
  constexpr int64_t kPerCell = 4;
  constexpr double kAbsent = std::numeric_limits<double>::max();  // the screening would hold a NaN against the cell
  const std::vector<int64_t>& local = world.membership().local_workers();
  const std::vector<float> rates_u = generators.members().batched().optimizer().learning_rates();
  const std::vector<float> rates_v = discriminators.members().batched().optimizer().learning_rates();
  std::vector<double> values;  // [cell][kPerCell]
  for (size_t r = 0; r < local.size(); ++r)
    for (const double value :
         {generators.loss_of(local[r]), discriminators.loss_of(local[r]), double{rates_u[r]}, double{rates_v[r]}})
      values.push_back(std::isfinite(value) ? value : kAbsent);
  values = collectives::all_gather(world, std::move(values), kPerCell, {"cell metrics", -kAbsent, kAbsent, kAbsent});

  std::vector<CellMetrics> cells;
  for (const GeneratorMixture& mixture : mixtures) {
    const auto value = [&](int64_t i) -> std::optional<double> {
      const double sent = values[kPerCell * world.membership().owner_index(mixture.holder) + i];
      if (!std::isfinite(sent) || sent == kAbsent) return std::nullopt;
      return sent;
    };
    cells.push_back({mixture.holder, value(0), value(1), value(2), value(3), {}, mixture.weights});
    for (const int64_t member : mixture.members)
      cells.back().mixture_members.push_back(world.membership().owners()[member]);
  }
  return cells;
}

}  // namespace agon
