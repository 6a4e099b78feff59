#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/partition/partition.h"

namespace agon {

/// What a site has to train on, as the server and the other sites may know it: numbers and names, no sample.
struct DatasetMetadata {
  std::string site;
  int64_t channels = 0, height = 0, width = 0;
  bool points = false;                        ///< F32 points; otherwise U8 images
  std::vector<std::string> classes;           ///< their names; empty: unlabeled
  std::vector<std::vector<int64_t>> workers;  ///< samples of each class at each worker; without labels one number
  uint64_t checksum = 0;                      ///< of all its samples
  std::vector<uint64_t> checksums;            ///< of each worker's

  std::string to_json() const;
  static DatasetMetadata from_json(const std::string& text);  ///< Error(kData) if it is none
};

/// A place that owns data: one dataset for each of its workers. Of a site that is elsewhere only the holdings are
/// here.
struct Site {
  DatasetMetadata metadata;
  std::vector<Dataset> data;
};

/// The site at `path`: a dataset for one worker, or a folder of packed ones, as `agon data split` writes it, for as
/// many workers. Without a name, it is that of the file or folder. Error(kData) as from load_data().
Site load_site(const std::string& path, std::string name = "");

/// Data that belong to sites. Workers are numbered by the names of the sites, then by those of their files; numbers in
/// names count as numbers.
class Sites {
 public:
  /// Error(kData) if the data of two sites do not fit together.
  explicit Sites(std::vector<Site> sites);

  const std::vector<DatasetMetadata>& metadata() const { return metadata_; }  ///< in that order
  /// What all have in common; its classes are those of the site that has most, and its workers those of all sites.
  const DatasetMetadata& all() const { return all_; }
  /// The name of a worker's site.
  const std::string& site_of(int64_t worker) const;

  const Dataset& local_workers() const { return here_; }     ///< the samples in this process
  const Partition& partition() const { return partition_; }  ///< whose they are; workers elsewhere have none of them

 private:
  std::vector<DatasetMetadata> metadata_;
  DatasetMetadata all_;
  Dataset here_;
  Partition partition_;
};

/// A run's data: those of the sites, and data to score with, if there are any. Error(kData) if they do not fit
/// together.
DataSource at_sites(std::vector<Site> sites, const DataSource* to_score);

/// The sites in `folder`, one for each file or folder there, all in this process.
std::vector<Site> load_sites(const std::string& folder);

}  // namespace agon
