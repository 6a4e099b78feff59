#pragma once

// Locates files relative to the running test program, in a build tree or an unpacked bundle.

#include <filesystem>
#include <string>

namespace agon {

/// Returns the folder that contains bin/ and lib/.
inline std::string build_folder() {
  static const std::string folder = std::filesystem::read_symlink("/proc/self/exe").parent_path().parent_path();
  return folder;
}

/// Returns the root of the source tree. A bundle contains only the sources that tests read.
inline std::string source_folder() { return std::filesystem::canonical(build_folder() + "/source"); }

}  // namespace agon
