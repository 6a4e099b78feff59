#pragma once

// Location of agon's per-user cache.

#include <cstdlib>
#include <string>

#include "kernels/runtime/home_folder.h"

namespace agon {

/// Returns the value of an environment variable, or "" if it is not set.
inline std::string env_var(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

/// Returns false if AGON_SELF_CHECK=0 turns off the checks of a GPU's results.
inline bool is_self_check_enabled() { return env_var("AGON_SELF_CHECK") != "0"; }

/// Returns the cache folder: $AGON_CACHE, $XDG_CACHE_HOME/agon or ~/.cache/agon. Returns "" if none is defined.
inline std::string cache_folder() {
  if (const std::string configured = env_var("AGON_CACHE"); !configured.empty()) return expand_home(configured);
  if (const std::string cache = env_var("XDG_CACHE_HOME"); !cache.empty()) return expand_home(cache) + "/agon";
  if (const std::string home = env_var("HOME"); !home.empty()) return home + "/.cache/agon";
  return "";
}

}  // namespace agon
