// Checks that the datasets of workers and sites fit together, and describes their union.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/site_metadata.h"

namespace agon {

/// Returns true if the class list `own` is a prefix of `all`, so that its labels need no renumbering.
bool keeps_labels(const ClassNames& own, const ClassNames& all);

/// Maps each class name in `own` to its index in `all`, which must contain all of these names.
std::vector<int32_t> labels_in(const ClassNames& own, const ClassNames& all);

/// Throws Error(kData) if two datasets differ in sample shape or type, or if only one has labels.
void check_compatible(const DatasetMetadata& known, const std::string& known_place, const DatasetMetadata& found,
                      const std::string& place);

/// Returns metadata with the workers of all `parts`, whose class counts refer to common_classes(). Throws Error(kData)
/// if the parts are incompatible.
DatasetMetadata merge_metadata(const std::vector<DatasetMetadata>& parts, const std::vector<std::string>& places);

}  // namespace agon
