#include "algorithms/coevolution/cell_logging.h"

#include <cmath>
#include <limits>

namespace agon {

std::vector<CellMetrics> gather_cell_metrics(const World& world, const Population& generators,
                                             const Population& discriminators,
                                             const std::vector<GeneratorMixture>& mixtures) {
  // The values that each cell sends, in this order.
  constexpr int64_t kGeneratorLossAt = 0, kDiscriminatorLossAt = 1, kGeneratorRateAt = 2, kDiscriminatorRateAt = 3;
  constexpr int64_t kPerCell = 4;
  // Is sent in place of a NaN or an infinity, which the server's validation of messages would blame on the cell.
  constexpr double kAbsent = std::numeric_limits<double>::max();
  const std::vector<int64_t>& local = world.membership().local_workers();
  const std::vector<float> generator_rates = LocalReplicas(generators.members()).learning_rates();
  const std::vector<float> discriminator_rates = LocalReplicas(discriminators.members()).learning_rates();
  std::vector<double> values;  // [cell][kPerCell]
  for (size_t r = 0; r < local.size(); ++r)
    for (const double value : {generators.loss_of(local[r]), discriminators.loss_of(local[r]),
                               double{generator_rates[r]}, double{discriminator_rates[r]}})
      values.push_back(std::isfinite(value) ? value : kAbsent);
  values = all_gather(world, std::move(values), kPerCell, {"cell metrics", -kAbsent, kAbsent, kAbsent});

  std::vector<CellMetrics> cells;
  for (const GeneratorMixture& mixture : mixtures) {
    const auto value = [&](int64_t i) -> std::optional<double> {
      const double sent = values[kPerCell * world.membership().owner_index(mixture.holder) + i];
      if (!std::isfinite(sent) || sent == kAbsent) return std::nullopt;
      return sent;
    };
    cells.push_back({.cell = mixture.holder,
                     .loss_generator = value(kGeneratorLossAt),
                     .loss_discriminator = value(kDiscriminatorLossAt),
                     .learning_rate_generator = value(kGeneratorRateAt),
                     .learning_rate_discriminator = value(kDiscriminatorRateAt),
                     .mixture_members = {},
                     .mixture_weights = mixture.weights});
    for (const int64_t member : mixture.members)
      cells.back().mixture_members.push_back(world.membership().owners()[member]);
  }
  return cells;
}

}  // namespace agon
