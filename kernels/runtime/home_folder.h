// Expands the tilde of a path. A shell does not in --out=~/run, in quotes, or in a settings file.
#pragma once

#include <pwd.h>
#include <unistd.h>

#include <array>
#include <cstdlib>
#include <string>

#include "kernels/error.h"

namespace agon {

/// Returns `path` with a leading ~ or ~USER replaced by that home folder, as a shell does it. Any other text stays as
/// it is, also if there is no such USER. Throws Error(kUsage) if ~ stands for a home folder that is unknown.
inline std::string expand_home(const std::string& path) {
  if (!path.starts_with('~')) return path;
  const std::string user = path.substr(0, path.find('/')).substr(1);
  const std::string rest = path.substr(1 + user.size());
  if (const char* home = std::getenv("HOME"); user.empty() && home && *home) return home + rest;
  passwd entry{};
  passwd* found = nullptr;
  std::array<char, 16384> buffer{};
  if (user.empty())
    getpwuid_r(getuid(), &entry, buffer.data(), buffer.size(), &found);
  else
    getpwnam_r(user.c_str(), &entry, buffer.data(), buffer.size(), &found);
  if (found) return found->pw_dir + rest;
  if (user.empty())
    fail(ErrorCode::kUsage, "the tilde in {} needs a home folder; set HOME, or give the full path", path);
  return path;
}

}  // namespace agon
