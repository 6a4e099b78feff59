// Stops the reading of an index that may be wrong or incomplete.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Throws Error(kData), showing what the folder holds, if `index` has doubts.
void check_doubts(const Index& index);

/// Throws an error with examples if some files lack their partner (Index::flaws). With --skip-bad, throws only if no
/// image has one.
void check_flaws(const Index& index, const ReadOptions& options);

/// Throws Error(kData) if the files seem to hold pairs, side by side or one above the other, and nobody has said
/// whether they do.
void check_halves(const Index& index, const ReadOptions& options);

/// Throws Error(kData) if the rows have no splits although a column seems to define some. Only adds a note if
/// --hold-out says how to split them.
void check_unread_splits(Index& index, const SplitOptions& options);

}  // namespace agon
