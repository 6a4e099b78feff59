#pragma once

#include <cstdlib>
#include <string>

namespace agon {

/// An environment variable; "" if it is not set.
inline std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

/// Where agon keeps what it has learnt or measured for other runs; "" if no variable says.
inline std::string cache_folder() {
  if (const std::string own = variable("AGON_CACHE"); !own.empty()) return own;
  if (const std::string cache = variable("XDG_CACHE_HOME"); !cache.empty()) return cache + "/agon";
  if (const std::string home = variable("HOME"); !home.empty()) return home + "/.cache/agon";
  return "";
}

}  // namespace agon
