// Joins the datasets of several workers into one.
#pragma once

#include <vector>

#include "datasets/dataset.h"
#include "datasets/site_metadata.h"

namespace agon {

/// Concatenates datasets, and converts their labels, masks and attributes to those that `merged` describes. If there is
/// only one part, its samples are shared, not copied.
Dataset concatenate(const std::vector<Dataset>& parts, const DatasetMetadata& merged);

}  // namespace agon
