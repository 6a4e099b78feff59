#pragma once

#include <string>
#include <vector>

namespace agon {

/// Loads a shared library that registers algorithms; it stays loaded until the program ends. Throws Error(kUsage) if
/// the file is missing or registers nothing, or, before any of its code runs, if it was built for another version of
/// agon: the loader resolves AlgorithmRegistration's constructor by symbol version (tools/dev/cmake/plugin_abi.cmake).
void load_plugin(const std::string& file);
/// Returns the absolute paths of the loaded plugins.
const std::vector<std::string>& loaded_plugins();

/// Returns a hash, as 16 hexadecimal digits, of the user's own code that a run of `algorithm` may execute: the program,
/// the plugin that has registered `algorithm`, and all plugins with layers or terms. Returns "" if there is none.
std::string code_hash(const std::string& algorithm);

}  // namespace agon
