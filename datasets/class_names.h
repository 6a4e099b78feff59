#pragma once

#include <algorithm>
#include <cmath>
#include <set>
#include <string>
#include <vector>

#include "engine/text.h"

namespace agon {

/// Returns `text` with ASCII letters in lowercase.
inline std::string ascii_lower(std::string_view text) {
  std::string lower(text);
  for (char& c : lower)
    if (c >= 'A' && c <= 'Z') c += 'a' - 'A';
  return lower;
}

/// Returns true if a class is named by a number.
inline bool is_numeric_class(const std::string& name) { return std::isfinite(parse_double(name)); }

/// Returns class names in the order of their labels: by value if all are numbers, else like class folders.
inline std::vector<std::string> sorted_class_names(const std::set<std::string>& names) {
  std::vector<std::string> sorted(names.begin(), names.end());
  if (std::ranges::all_of(sorted, is_numeric_class)) std::ranges::stable_sort(sorted, {}, parse_double);
  return sorted;
}

}  // namespace agon
