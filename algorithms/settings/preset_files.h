#pragma once

#include <span>
#include <string_view>

namespace agon {

/// Holds a TOML file that is compiled into the library.
struct PresetFile {
  std::string_view path;  ///< Relative to algorithms/, without ".toml": "experiments/md-gan/md-gan-fig2".
  std::string_view text;
};

/// Returns the TOML files under algorithms/presets and algorithms/experiments, sorted by path.
/// The build generates the definition (tools/dev/cmake/presets.cmake).
std::span<const PresetFile> preset_files();

}  // namespace agon
