// What a site tells the others about its dataset, and its format on the wire.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "datasets/annotations.h"
#include "datasets/dataset.h"
#include "datasets/pixel_info.h"
#include "datasets/sample_units.h"
#include "datasets/warnings.h"
#include "engine/nn/graph/tensor.h"

namespace agon {

using ClassNames = std::vector<std::string>;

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

/// Returns a dataset's class names as sites exchange them.
ClassNames class_names_of(const Dataset& data);

/// Returns the metadata of `data` as the dataset of a single worker, without a site name.
DatasetMetadata metadata_of(const Dataset& data);

/// Limits the classes of a site, and the combinations of attributes of all sites.
constexpr int64_t kMaxClaimedClasses = 1 << 15;

/// Throws Error(kData) if `count`, a number of `what` in the metadata of sites, exceeds `max`.
void check_claim(const char* what, double count, int64_t max);

}  // namespace agon
