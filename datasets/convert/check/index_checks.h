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

/// Throws Error(kData) if the files seem to hold pairs side by side, and nobody has said whether they do. Adds a
/// warning for pairs one above the other, which no option reads.
void check_halves(Index& index, const ReadOptions& options);

}  // namespace agon
