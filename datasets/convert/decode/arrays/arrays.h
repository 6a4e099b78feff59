// Turns named arrays into a dataset.
#pragma once

#include <string>
#include <vector>

#include "datasets/convert/options.h"
#include "datasets/convert/source.h"
#include "datasets/io/named_array.h"

namespace agon {

/// Creates a dataset from the arrays of the source `path`, choosing samples, labels, annotations and splits by their
/// names. Integer arrays become images, and float arrays float samples. Every assumption, and every array that is not
/// used, is listed in the notes. `options.labels` is empty, "none", or the name of an array with an optional ":COLUMN".
/// Throws Error(kData) if the arrays are no dataset.
RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options);

}  // namespace agon
