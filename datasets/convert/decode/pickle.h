#pragma once

#include <string>
#include <vector>

#include "datasets/io/named_array.h"

namespace agon {

/// Parses a pickled dict (protocols 2 to 5, from Python 2 or 3) without executing anything. Returns its NumPy arrays,
/// lists of integers and lists of strings, named by their keys. Throws Error(kData), naming `path`, if the pickle is
/// malformed or refers to any function or class other than those that rebuild arrays and bytes.
std::vector<NamedArray> parse_pickle(const FileBytes& file, const std::string& path);

}  // namespace agon
