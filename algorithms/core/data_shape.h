#pragma once

#include <string>
#include <vector>

#include "algorithms/core/workload.h"
#include "datasets/dataset.h"
#include "engine/config/settings.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

/// Adds the numbers of samples to a dataset's schema, which is enough for a dry run.
struct DataShape : Schema {
  int64_t count = 0;                 ///< |B|, the number of training samples
  std::vector<int32_t> labels = {};  ///< [count]; empty: assume balanced classes
  /// Holds the sample counts [worker][class] if the data are at sites. If empty, data.partition splits the data.
  std::vector<std::vector<int64_t>> workers = {};
  std::vector<double> count_scales = {};  ///< [worker], see Sites::count_scales(); empty without sites
};

/// Returns the shape of the training data, over all sites if there are any. Its `pixels` are
/// released_pixel_info().
DataShape shape_of(const DataSource& data);

/// Returns the sample counts [worker][class] of the sites, or else of the split that data.partition describes.
/// Unlabeled data have one column. Throws Error(kUsage) if the data cannot be split in that way.
std::vector<std::vector<int64_t>> worker_class_counts(const Settings& settings, const DataShape& data);

/// Returns each class's fraction of the training data, or nothing if the labels are unknown. The fractions are rounded
/// to two digits, because they are published in the generator's file.
std::vector<double> class_frequencies(const DataShape& data);

/// Returns whether the settings name the sites' data, so that this machine simulates the sites.
bool reads_sites(const Settings& settings);

/// Returns the sizes of a run, without those of its shards.
Workload workload_of(const Settings& settings);

/// Throws Error(kUsage) if a worker at a site has no samples.
void check_site_shards(const Sites& sites);

}  // namespace agon
