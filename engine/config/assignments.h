// Tells which keys a list of "key=value" assignments sets; see Settings::set().
#pragma once

#include <algorithm>
#include <string>
#include <vector>

#include "engine/text.h"

namespace agon {

/// Returns the key of `assignment`, without the spaces around it.
inline std::string assigned_key(const std::string& assignment) {
  return trimmed(assignment.substr(0, assignment.find('=')));
}

/// Returns whether one of the `assignments` sets `key`.
inline bool assigns(const std::vector<std::string>& assignments, const std::string& key) {
  return std::ranges::contains(assignments, key, assigned_key);
}

}  // namespace agon
