// Datasets that belong to sites.
#pragma once

#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "datasets/pixel_info.h"
#include "datasets/site_metadata.h"

namespace agon {

/// Compares the names of sites or of their files in natural order, in which 2 precedes 10.
inline bool natural_less(const std::string& a, const std::string& b) { return strverscmp(a.c_str(), b.c_str()) < 0; }

/// Holds the data of one site (a client, in federated learning terms).
struct Site {
  DatasetMetadata metadata;   ///< known to all processes
  std::vector<Dataset> data;  ///< one dataset per worker; empty if the site is in another process
};

/// Creates a site with one worker per dataset. Throws Error(kData) if the datasets are incompatible.
Site make_site(const std::string& name, std::vector<Dataset> data);

/// Combines the sites of a run. Workers are numbered by site name, then by file name, in natural order (2 before 10).
class Sites {
 public:
  /// Sorts and merges `sites`. Classes are matched by name; a site may lack some. Throws Error(kData) if the sites
  /// differ in sample shape, in having labels, masks or attributes, or in the values of their masks, or share a name.
  explicit Sites(std::vector<Site> sites);

  /// Returns the metadata of each site, in worker order.
  const std::vector<DatasetMetadata>& metadata() const { return metadata_; }
  /// Returns the merged metadata: the common shape, the classes of all sites, and the workers of all sites.
  const DatasetMetadata& all() const { return all_; }
  /// Returns the name of the site that owns `worker`.
  const std::string& site_of(int64_t worker) const;

  /// Returns a factor [workers] in (0, 1] for each worker's sample count in weighted averages and epoch lengths. A site
  /// could overstate its size, so it counts with at most 1,000 samples or ten times the median site, whichever is more.
  std::vector<double> count_scales() const;

  /// Returns the concatenated samples of the workers in this process, with labels that refer to all().class_names.
  const Dataset& local_dataset() const { return local_dataset_; }
  /// Returns each worker's indices into local_dataset(). The shards of remote workers are empty.
  const Partition& partition() const { return partition_; }
  /// Returns these sites with other `samples` in place of local_dataset(), whose shape and labels they must have.
  Sites with_samples(Dataset samples) const {
    Sites result = *this;
    result.local_dataset_ = std::move(samples);
    return result;
  }

 private:
  std::vector<DatasetMetadata> metadata_;
  DatasetMetadata all_;
  Dataset local_dataset_;
  Partition partition_;
};

/// Builds the data source of a run that trains on `sites` and evaluates on `eval_data`, which may be null. Throws
/// Error(kData) if they are incompatible.
DataSource sites_data_source(std::vector<Site> sites, const DataSource* eval_data);

/// Returns PixelInfo::released() of the training data, as far as all sites agree on it.
PixelInfo released_pixel_info(const DataSource& source);

/// Logs a warning for each suspicious difference between the sites of `source`, or between them and the evaluation
/// data: in the meaning of their pixels, or in their class names. Does nothing without sites.
void warn_about_differences(const DataSource& source);

/// Logs such warnings for the datasets of one site's `workers`, which messages call `places`.
void warn_about_differences(const std::vector<Dataset>& workers, const std::vector<std::string>& places);

}  // namespace agon
