#include "algorithms/core/shard_setup.h"

#include <algorithm>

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

}  // namespace

void check_sites(const Sites& sites, int rank) {
  check_site_shards(sites);
  if (rank == 0) warn_about_capped_counts(sites);
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataSource& data) {
  if (const auto& sites = data.sites)
    return std::make_unique<Shards>(context.device(), sites->local_dataset(), sites->partition(), sites->all().workers);
  Partition split = detail::partition_of_run(context.settings(), data.train);
  std::vector<std::vector<int64_t>> class_counts = split.class_counts(data.train.labels(), data.train.classes());
  for (int64_t worker = 0; worker < context.workload().workers;
       ++worker)  // as at sites, a process has only its own shards
    if (context.membership().rank_of(worker) != context.world().processes().rank()) split.shards[worker].clear();
  return std::make_unique<Shards>(context.device(), data.train, split, std::move(class_counts));
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataShape& data) {
  return std::make_unique<Shards>(context.device(), data.sample, worker_class_counts(context.settings(), data));
}

}  // namespace agon
