// Decides which labels of an index are classes of their own.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Returns true for the labels that tables use in place of a missing one, beside those that cell_value() knows.
inline bool may_mark_missing_label(const std::string& label) { return label == "-1" || label == "?"; }

/// Gives labels that differ only in case or spacing one spelling, and clears the marks of a missing label in a table.
/// Does nothing if the user or the source lists the classes. Throws like check_no_missing_mark().
void settle_labels(Index& index, const ListOptions& options);

}  // namespace agon
