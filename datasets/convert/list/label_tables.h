#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Takes labels, attributes, groups, sites and splits from the tables and lists that `options` name; without a name,
/// from those that have the named columns, or from a dataset.json. A table whose name has a split, such as test.txt,
/// gives its images that split. Contradictory rows become Index::flaws. Throws Error(kData) if a required table or
/// column is missing.
void read_label_tables(Index& index, const ListOptions& options);

}  // namespace agon
