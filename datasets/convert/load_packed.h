// Loads packed files, and applies reading options to data that are already converted.
#pragma once

#include <string>

#include "datasets/convert/options.h"
#include "datasets/dataset.h"

namespace agon {

/// Returns true if `options` ask for another shape, for flips, or for other masks or attributes, than packed `data`
/// have.
bool changes_samples(const Dataset& data, const ReadOptions& options);

/// Applies `options` to a packed or built-in dataset, whose samples are copied only if the options change them. Throws
/// Error(kUsage) for options that apply only to raw files.
DataSource with_options(DataSource source, const std::string& path, const ReadOptions& options);

/// Loads a packed file and its "-test" sibling. If there is no sibling and `with_test` is set, holds out a test split.
DataSource load_packed(const std::string& path, const ReadOptions& options, bool with_test);

/// Throws Error(kUsage) if `options` have flags that apply only to raw files, and not to the packed `data` at `path`.
/// At sites, where the same options also serve other datasets, only reports them.
void check_raw_file_flags(const Dataset& data, const std::string& path, const ReadOptions& options);

}  // namespace agon
