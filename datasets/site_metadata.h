// What a site tells the others about its dataset, and its format on the wire.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/schema.h"
#include "datasets/warnings.h"

namespace agon {

using ClassNames = std::vector<std::string>;

/// Describes a site's dataset to the server and the other sites: its schema, counts and checksums, but no samples.
/// Every class has a name, and the statistics of the attributes are site_statistics().
struct DatasetMetadata : Schema {
  std::string site;                           ///< site name
  std::vector<std::vector<int64_t>> workers;  ///< sample counts [workers][classes], or [workers][1] if unlabeled
  uint64_t checksum = 0;                      ///< checksum of all samples; 0 if the site withholds it
  std::vector<uint64_t> checksums;            ///< [workers], checksum of each worker's samples, or 0
  WarningKinds warnings;                      ///< kinds of the warnings from reading the data

  /// Serializes the metadata for a join request or a run manifest.
  std::string to_json() const;
  /// Parses and validates untrusted output of to_json(). Throws Error(kData) if it is invalid.
  static DatasetMetadata from_json(const std::string& text);
};

/// Returns a dataset's class names as sites exchange them.
ClassNames class_names_of(const Dataset& data);

/// Returns the metadata of `data` as the dataset of a single worker, without a site name.
DatasetMetadata metadata_of(const Dataset& data);

/// Limits the classes of a site, and the combinations of attributes of all sites.
constexpr int64_t kMaxClaimedClasses = 1 << 15;

/// Throws Error(kData) if `count`, a number of `what` in the metadata of sites, exceeds `max`.
void check_claim(const char* what, double count, int64_t max);

}  // namespace agon
