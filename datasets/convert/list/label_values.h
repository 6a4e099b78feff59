// Decides which labels of an index are classes of their own.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Gives labels that differ only in case or spacing one spelling, and clears the marks of a missing label in a table.
/// Does nothing if the user or the source lists the classes. Throws like check_no_missing_mark().
void settle_labels(Index& index, const ListOptions& options);

}  // namespace agon
