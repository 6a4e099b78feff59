// Turns arrays of labels into classes.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "datasets/convert/decode/arrays/array_split.h"
#include "datasets/convert/options.h"
#include "datasets/finding.h"
#include "datasets/io/named_array.h"

namespace agon {

/// Sets the labels and class names of the splits. `names` lists the classes, and `test_names` those of a test split
/// that has its own list; either may be null.
void assign_labels(std::vector<ArraySplit>& splits, const NamedArray* names, const NamedArray* test_names,
                   std::optional<int64_t> column, const std::string& path, const ListOptions& options,
                   Findings& findings);

}  // namespace agon
