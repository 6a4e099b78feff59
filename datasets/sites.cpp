#include "datasets/sites.h"

#include <algorithm>
#include <memory>
#include <numeric>
#include <set>

#include "datasets/concatenate.h"
#include "datasets/float_samples.h"
#include "datasets/merge_metadata.h"

namespace agon {
namespace {

/// Checks that a site's metadata describes its local datasets, if it has any.
void check_metadata(const Site& site) {
  if (site.data.empty()) return;
  const DatasetMetadata& metadata = site.metadata;
  if (site.data.size() != metadata.workers.size())
    fail(ErrorCode::kData, "expected {} workers, got {} in the metadata of site {}; create the site with load_site()",
         site.data.size(), metadata.workers.size(), metadata.site);
  const std::set<std::string> classes(metadata.class_names.begin(), metadata.class_names.end());
  for (const Dataset& data : site.data) {
    check_compatible(metadata_of(data), data.name(), metadata, "the metadata of site " + metadata.site);
    for (const std::string& name : class_names_of(data))
      if (!classes.contains(name))
        fail(ErrorCode::kData, "class \"{}\" of {} is missing from the metadata of site {}; create it with load_site()",
             name, data.name(), metadata.site);
  }
}

}  // namespace

Site make_site(const std::string& name, std::vector<Dataset> data) {
  if (data.empty()) fail(ErrorCode::kData, "expected at least one dataset for site {}", name);
  std::vector<DatasetMetadata> workers;
  std::vector<std::string> places;
  for (const Dataset& worker : data) {
    workers.push_back(metadata_of(worker));
    places.push_back(worker.name());
  }
  Site site{merge_metadata(workers, places), std::move(data)};
  site.metadata.site = name;
  return site;
}

Sites::Sites(std::vector<Site> sites) {
  std::sort(sites.begin(), sites.end(),
            [](const Site& a, const Site& b) { return natural_less(a.metadata.site, b.metadata.site); });
  std::vector<Dataset> local;
  std::vector<std::string> places;
  int32_t next_local_index = 0;
  for (const Site& site : sites) {
    check_metadata(site);
    const DatasetMetadata& metadata = site.metadata;
    if (!metadata_.empty() && metadata_.back().site == metadata.site)
      fail(ErrorCode::kData, "two sites are named {}; give each site a unique name", metadata.site);
    places.push_back("site " + metadata.site);
    metadata_.push_back(metadata);
    for (size_t worker = 0; worker < metadata.workers.size(); ++worker) {
      std::vector<int32_t>& shard = partition_.shards.emplace_back();
      if (site.data.empty()) continue;
      shard.resize(site.data[worker].count());
      std::iota(shard.begin(), shard.end(), next_local_index);
      next_local_index += static_cast<int32_t>(shard.size());
    }
    local.insert(local.end(), site.data.begin(), site.data.end());
  }
  if (!metadata_.empty()) all_ = merge_metadata(metadata_, places);
  local_dataset_ =
      local.empty() ? Dataset::placeholder("the sites", all_.sample, all_.is_float) : concatenate(local, all_);
}

const std::string& Sites::site_of(int64_t worker) const {
  auto site = metadata_.begin();
  for (; worker >= std::ssize(site->workers); ++site) worker -= std::ssize(site->workers);
  return site->site;
}

std::vector<double> Sites::count_scales() const {
  constexpr double kAlwaysCounted = 1000, kMaxRatio = 10;
  std::vector<double> sizes;
  for (const DatasetMetadata& site : metadata_) {
    double& size = sizes.emplace_back();
    for (const std::vector<int64_t>& counts : site.workers) size = std::accumulate(counts.begin(), counts.end(), size);
  }
  std::vector<double> sorted = sizes;
  std::ranges::sort(sorted);
  std::vector<double> scales;
  for (size_t i = 0; i < sizes.size(); ++i) {
    const double median = sorted[(sorted.size() - 1) / 2];
    const double cap = std::max(kAlwaysCounted, kMaxRatio * median);
    scales.insert(scales.end(), metadata_[i].workers.size(), std::min(1.0, cap / sizes[i]));
  }
  return scales;
}

DataSource sites_data_source(std::vector<Site> sites, const DataSource* eval_data) {
  const auto merged = std::make_shared<const Sites>(std::move(sites));
  const DatasetMetadata& common = merged->all();
  DataSource source;
  if (eval_data) {
    // The evaluation data must have the sites' sample shape, but may differ in labels, units and conditions.
    DatasetMetadata evaluation = metadata_of(eval_data->train);
    if (evaluation.classes == 0 || common.classes == 0)
      evaluation.set_classes(common.class_names);  // evaluation needs no labels
    evaluation.units = common.units;
    evaluation.conditions = common.conditions;
    const std::string place = fmt::format("the evaluation data {} (--set data.path= on the server disables evaluation)",
                                          eval_data->train.name());
    check_compatible(evaluation, place, common, "site " + merged->metadata().front().site);
    source = rescale(*eval_data, common.units);
  } else {
    source.train =
        Dataset::placeholder(fmt::format("{} sites", merged->metadata().size()), common.sample, common.is_float);
  }
  source.sites = merged;
  return source;
}

PixelInfo released_pixel_info(const DataSource& source) {
  if (!source.sites) return source.train.pixel_info().released();
  PixelInfo common = source.sites->all().pixels.released();
  for (const DatasetMetadata& site : source.sites->metadata()) {
    common.has_several_windows |= site.pixels.has_several_windows || site.pixels.window != common.window;
    if (common.has_several_windows) common.window.reset();
    if (site.pixels.slice_axis != common.slice_axis) common.slice_axis = PixelInfo().slice_axis;
    if (site.pixels.depth != common.depth) common.depth = 0;
    if (site.pixels.bands != common.bands) common.bands = 0;
    if (site.pixels.units != common.units) common.units.clear();
  }
  return common;
}

}  // namespace agon
