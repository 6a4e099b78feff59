#pragma once

#include <string>
#include <vector>

namespace agon {

/// Opens a library with algorithms of its own, which register themselves as those of the tree do. It stays open until
/// the program ends. Throws Error(kUsage) before any of its code runs if it was built for another agon: the loader
/// looks for AlgorithmRegistration's constructor under the version that the plugin was linked with
/// (tools/dev/cmake/plugin_abi.cmake).
void open_algorithms(const std::string& file);
/// The absolute paths of the libraries that were opened.
const std::vector<std::string>& opened_algorithms();

}  // namespace agon
