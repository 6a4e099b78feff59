#include "algorithms/core/shard_setup.h"

#include <algorithm>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "datasets/sites.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

/// Warns about each site whose reported number of samples is capped; see Sites::count_scales().
void warn_about_capped_counts(const Sites& sites) {
  const std::vector<double> scales = sites.count_scales();
  for (size_t worker = 0; const DatasetMetadata& site : sites.metadata()) {
    if (scales[worker] < 1)
      log_warning(
          "warning: site {} reports over ten times as many samples as the median site; {:.3g}% of them count in "
          "weighted averages and epoch lengths",
          site.site, 100 * scales[worker]);
    worker += site.workers.size();
  }
}

/// Creates shards from `arguments`, and adds the columns that the run reads. The built-in algorithms get normalized
/// attributes; a Program gets all columns as they are.
std::unique_ptr<Shards> shards_with_columns(const TrainContext& context, auto&&... arguments) {
  auto shards = std::make_unique<Shards>(context.device(), std::forward<decltype(arguments)>(arguments)...);
  const GeneratorSpec& spec = context.gan().generator;
  if (context.gan().is_program) {
    for (const Column column : kAnnotationColumns) shards->add_column(column, spec);
  } else {
    shards->split_off_conditions(spec.condition_channels);
    shards->add_column(Column::kMasks, spec);
    shards->add_normalized_attributes(spec);
  }
  return shards;
}

}  // namespace

void check_sites(const Sites& sites, int rank) {
  check_site_shards(sites);
  if (rank == 0) warn_about_capped_counts(sites);
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataSource& data) {
  if (const auto& sites = data.sites)
    return shards_with_columns(context, sites->local_dataset(), sites->partition(), sites->all().workers);
  Partition split = detail::partition_of_run(context.settings(), data.train);
  std::vector<std::vector<int64_t>> class_counts = split.class_counts(data.train.labels(), data.train.classes());
  for (int64_t worker = 0; worker < context.gan().workers; ++worker)  // as at sites, a process has only its own shards
    if (context.membership().rank_of(worker) != context.world().processes().rank()) split.shards[worker].clear();
  return shards_with_columns(context, data.train, split, std::move(class_counts));
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataShape& data) {
  return shards_with_columns(context, data.sample, worker_class_counts(context.settings(), data));
}

}  // namespace agon
