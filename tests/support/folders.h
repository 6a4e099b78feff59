#pragma once

// What belongs to the running test program, in a build as in a bundle that was unpacked somewhere.

#include <filesystem>
#include <string>

namespace agon {

/// The folder of bin/ and lib/.
inline std::string build_folder() {
  static const std::string folder = std::filesystem::read_symlink("/proc/self/exe").parent_path().parent_path();
  return folder;
}

/// The project's sources; of a bundle, those that tests read.
inline std::string source_folder() { return std::filesystem::canonical(build_folder() + "/source"); }

}  // namespace agon
