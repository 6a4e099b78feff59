#include "engine/distributed/replicas.h"

#include <algorithm>

#include "kernels/common/mixing.h"

namespace agon {

void copy_replicas(const BatchedModel& from, BatchedModel& to, const std::vector<int64_t>& source,
                   bool with_optimizer_state) {
  if (source.empty()) return;
  const auto rows = selection(source);
  const std::vector<BatchedModel::Arena> sources = from.arenas();
  for (const BatchedModel::Arena& arena : to.arenas()) {
    const auto same = std::find_if(sources.begin(), sources.end(), [&](const auto& a) { return a.name == arena.name; });
    if (arena.moment && !with_optimizer_state) continue;
    to.device().run(ops::Mix{arena.count, same->rows, arena.rows, rows});
  }
  if (with_optimizer_state) {
    const auto selected = [&](const auto& values, auto result) {
      for (size_t r = 0; r < source.size(); ++r)
        if (source[r] >= 0) result[r] = values[source[r]];
      return result;
    };
    to.optimizer().set_step_counts(selected(from.optimizer().step_counts(), to.optimizer().step_counts()));
    to.optimizer().set_learning_rates(selected(from.optimizer().learning_rates(), to.optimizer().learning_rates()));
  }
}

}  // namespace agon
