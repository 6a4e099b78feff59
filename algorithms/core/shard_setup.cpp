#include "algorithms/core/shard_setup.h"

#include <algorithm>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "datasets/masks.h"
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

/// Separates the channels of the conditions and of the masks from the images in `shards`.
void split_off_channels(Shards& shards, const GeneratorSpec& spec) {
  shards.split_off_conditions(spec.condition_channels);
  shards.split_off_masks(spec.annotations.mask_channels());
}

/// Copies the samples of `data` that `partition` lists to the device, with their masks, conditions and attributes. For
/// the built-in algorithms, attributes are normalized; a Program gets them as they are.
std::unique_ptr<Shards> upload_shards(const TrainContext& context, const Dataset& data, const Partition& partition,
                                      std::vector<std::vector<int64_t>> class_counts,
                                      const std::optional<Shape>& conditions) {
  const AnnotationInfo& info = context.gan().generator.annotations;
  const GeneratorSpec& spec = context.gan().generator;
  // If only the masks are split off, the images need not be copied.
  const bool stores_masks_separately =
      spec.condition_channels == 0 && data.annotations().masks && info.mask_channels() > 0;
  const Dataset with_masks = with_mask_channels(data, info.mask_values, stores_masks_separately);
  auto shards = std::make_unique<Shards>(context.device(), stores_masks_separately ? data : with_masks, partition,
                                         std::move(class_counts));
  if (stores_masks_separately)
    shards->set_masks(with_masks);
  else if (data.count() > 0)  // A server has no data of its sites, and so no channels of masks.
    split_off_channels(*shards, spec);
  if (conditions && context.gan().is_program) shards->keep_pairs(*conditions);
  if (info.attributes.empty()) return shards;
  std::vector<float> values = data.annotations().attributes;  // [count, attributes]
  for (size_t i = 0; i < values.size() && !context.gan().is_program; ++i) {
    const AnnotationInfo::Attribute& attribute = info.attributes[i % info.attributes.size()];
    values[i] = attribute.normalize(values[i]);
  }
  shards->set_conditions(std::ssize(info.attributes), values);
  return shards;
}

}  // namespace

void check_sites(const Sites& sites, int rank) {
  check_site_shards(sites);
  if (rank == 0) warn_about_capped_counts(sites);
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataSource& data) {
  if (const auto& sites = data.sites)
    return upload_shards(context, sites->local_dataset(), sites->partition(), sites->all().workers,
                         sites->all().conditions);
  Partition split = detail::partition_of_run(context.settings(), data.train);
  std::vector<std::vector<int64_t>> class_counts = split.class_counts(data.train.labels(), data.train.classes());
  for (int64_t worker = 0; worker < context.gan().workers; ++worker)  // as at sites, a process has only its own shards
    if (context.membership().rank_of(worker) != context.world().processes().rank()) split.shards[worker].clear();
  return upload_shards(context, data.train, split, std::move(class_counts), condition_shape(data.train));
}

std::unique_ptr<Shards> make_shards(const TrainContext& context, const DataShape& data) {
  const GeneratorSpec& spec = context.gan().generator;
  Shape sample = data.sample;
  sample.channels += spec.annotations.mask_channels();
  auto shards = std::make_unique<Shards>(context.device(), sample, worker_class_counts(context.settings(), data));
  split_off_channels(*shards, spec);
  if (data.conditions && context.gan().is_program) shards->keep_pairs(*data.conditions);
  if (!spec.annotations.attributes.empty()) shards->set_conditions(std::ssize(spec.annotations.attributes), {});
  return shards;
}

}  // namespace agon
