#pragma once

#include <vector>

#include "datasets/convert/reader.h"
#include "engine/config/settings.h"

namespace agon {

/// Returns the data.* keys that determine how a dataset is read. Each is also a flag: data.skip_bad is --skip-bad.
std::vector<Settings::Option> read_keys();

/// Returns true for the read_keys() that name tables and their columns. Only the commands that import data offer them
/// as flags.
bool is_table_key(std::string_view key);
/// Returns true for the read_keys() that take a PathPattern.
bool is_pattern_key(std::string_view key);

/// Declares and parses the read_keys(). Throws Error(kUsage) for an invalid value.
ReadOptions read_options(const Keys& keys);

}  // namespace agon
