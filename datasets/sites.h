#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "datasets/convert/reader.h"
#include "datasets/dataset.h"
#include "datasets/partition/partition.h"
#include "datasets/sample_units.h"
#include "datasets/warnings.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

/// Describes a site's dataset to the server and the other sites: shapes, names, counts and checksums, but no samples.
struct DatasetMetadata {
  std::string site;                           ///< site name
  int64_t channels = 0;                       ///< C of a sample [C, H, W]
  int64_t height = 0;                         ///< H
  int64_t width = 0;                          ///< W
  bool points = false;                        ///< true: F32 samples; false: U8 images
  std::vector<std::string> classes;           ///< class names; empty if unlabeled
  std::vector<std::vector<int64_t>> workers;  ///< sample counts [workers][classes], or [workers][1] if unlabeled
  uint64_t checksum = 0;                      ///< checksum of all samples; 0 if the site withholds it
  std::vector<uint64_t> checksums;            ///< [workers], checksum of each worker's samples, or 0
  SampleUnits units;                          ///< how F32 samples map to the source's values
  PixelInfo pixels;                           ///< what the values mean
  AnnotationInfo annotations;                 ///< summary of the masks and attributes
  WarningKinds warnings;                      ///< kinds of the warnings from reading the data
  std::optional<Shape> conditions;            ///< shape of the image that is paired with each sample, if any

  /// Serializes the metadata for a join request or a run manifest.
  std::string to_json() const;
  /// Parses and validates untrusted output of to_json(). Throws Error(kData) if it is invalid.
  static DatasetMetadata from_json(const std::string& text);
};

/// Returns the shape of Dataset::conditions(), if `data` have any.
std::optional<Shape> condition_shape(const Dataset& data);

/// Holds the data of one site (a client, in federated learning terms).
struct Site {
  DatasetMetadata metadata;   ///< known to all processes
  std::vector<Dataset> data;  ///< one dataset per worker; empty if the site is in another process
};

/// Loads the site at `path`: a dataset for one worker, or a folder with one packed file per worker, as `agon data
/// split` writes it. `name` defaults to the name of the file or folder. Throws Error(kData) like load_data().
Site load_site(const std::string& path, std::string name = "", ReadOptions options = {});

/// Creates a site with one worker per dataset. Throws Error(kData) if the datasets are incompatible.
Site make_site(const std::string& name, std::vector<Dataset> data);

/// Returns the path of each site in `folder`, one for each file or subfolder. Throws Error(kData) if there is none.
std::vector<std::string> list_sites(const std::string& folder, const ReadOptions& options);

/// Loads one site from each file or subfolder in `folder`, all into this process. Throws Error(kData) if there is none.
std::vector<Site> load_sites(const std::string& folder, const ReadOptions& options = {});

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

  /// Returns the concatenated samples of the workers in this process, with labels that refer to all().classes.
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

}  // namespace agon
