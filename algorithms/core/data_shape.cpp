#include "algorithms/core/data_shape.h"

#include <numeric>

#include <numeric>

#include "algorithms/core/options.h"
#include "datasets/convert/convert.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/text.h"

namespace agon {

DataShape shape_of(const DataSource& data) {
  const Dataset& train = data.train;
  DataShape shape{data.sites ? Schema(data.sites->all()) : train.schema(), train.count(), train.labels()};
  shape.pixels = released_pixel_info(data);
  if (!data.sites) return shape;
  const DatasetMetadata& metadata = data.sites->all();
  const std::vector<int64_t> sizes = sizes_of(metadata.workers);
  shape.count = std::accumulate(sizes.begin(), sizes.end(), int64_t{0});
  shape.workers = metadata.workers;
  shape.count_scales = data.sites->count_scales();
  return shape;
}

std::vector<std::vector<int64_t>> worker_class_counts(const Settings& settings, const DataShape& data) {
  if (!data.workers.empty()) return data.workers;
  const RunConfig& config = config_of(settings);
  std::vector<int32_t> labels = data.labels;
  if (labels.empty() && data.classes > 0)
    for (int64_t i = 0; i < data.count; ++i) labels.push_back(static_cast<int32_t>(i % data.classes));
  return partition(labels, data.count, data.classes, config.world.workers, config.data.partition)
      .class_counts(labels, data.classes);
}

std::vector<double> class_frequencies(const DataShape& data) {
  std::vector<double> counts(data.classes);
  for (size_t n = 0; n < data.workers.size(); ++n)
    for (size_t y = 0; y < counts.size(); ++y)
      counts[y] += static_cast<double>(data.workers[n].at(y)) * (data.count_scales.empty() ? 1 : data.count_scales[n]);
  if (data.workers.empty())
    for (const int32_t label : data.labels) ++counts[label];
  const double total = std::accumulate(counts.begin(), counts.end(), 0.0);
  if (total == 0) return {};
  for (double& count : counts) count = parse_double(fmt::format("{:.2g}", count / total));
  return counts;
}

bool reads_sites(const Settings& settings) {
  return !(config_of(settings).data.sites + read_options(settings).site_column).empty();
}

Workload workload_of(const Settings& settings) {
  const RunConfig& config = config_of(settings);
  return {.precision = config.run.precision,
          .batch = config.algorithm.batch_size,
          .workers = config.world.workers,
          .seed = config.run.seed,
          .links = std::make_shared<LinkSimulator>(config.sim, config.world.workers, config.run.seed),
          .shard_sizes = {},
          .count_scales = {}};
}

void check_site_shards(const Sites& sites) {
  const std::vector<int64_t> sizes = sizes_of(sites.all().workers);
  for (int64_t worker = 0; worker < std::ssize(sizes); ++worker)
    if (sizes[worker] == 0)
      fail(ErrorCode::kUsage, "a worker at site {} has 0 samples, expected at least 1", sites.site_of(worker));
}

}  // namespace agon
