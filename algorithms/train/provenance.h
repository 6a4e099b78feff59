// What generators and samples record about their training: the metadata entry "provenance".
#pragma once

#include <cstdint>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/warnings.h"

namespace agon {

class TrainContext;

/// Describes the data that a generator was trained on. It is released with the generator and its samples, so it holds
/// no names.
struct Provenance {
  /// Describes a set of training images.
  struct Part {
    int64_t images = 0;
    std::string checksum;  ///< Dataset::checksum() as text; empty if a site has withheld it

    /// Returns the description of `data`, with its checksum.
    static Part of(const Dataset& data);
    /// Returns true if the sizes agree, and the checksums if both have one.
    bool fits(const Part& other) const;
  };

  bool pretrained = false;  ///< training began with weights from a file, whose data are unknown
  std::vector<Part> data;   ///< the training split; with sites, that of each worker
  bool test_split = false;  ///< the data had a test split, their own or a held-out one; false with sites
  bool all_used = true;     ///< every image of `data` was given to a worker
  int64_t workers = 0;
  int64_t sites = 0;      ///< 0 if one dataset was partitioned
  WarningKinds warnings;  ///< from reading the data at any site; OutputGenerator adds inherited ones

  /// Returns the provenance of the generators of a run. It is the same on every rank.
  static Provenance of(const TrainContext& context, const DataSource& data);
  /// Parses the result of to_json(). Returns nullopt for "". Throws Error(kData), naming `source`, if it is invalid.
  static std::optional<Provenance> parse(const std::string& text, const std::string& source);

  /// Returns the JSON object.
  nlohmann::json to_json() const;
};

}  // namespace agon
