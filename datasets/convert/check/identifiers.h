// Prevents patient identifiers from becoming classes or attributes, because a generator publishes their names and
// ranges. No rule finds every identifier, so commands also show these names before they send or release them.
#pragma once

#include "datasets/convert/options.h"
#include "datasets/raw_split.h"

namespace agon {

/// Throws Error(kData) if the classes, sites or attributes of `split` would identify patients: if many values belong to
/// a single patient each, or if an attribute looks like a record number. Without groups, each image counts as a
/// patient. Adds a warning if many values are rare. Classes that --classes lists are not checked.
void check_for_identifiers(RawSplit& split, const ListOptions& options);

}  // namespace agon
