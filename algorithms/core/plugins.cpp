#include "algorithms/core/plugins.h"

#include <dlfcn.h>

#include <algorithm>
#include <filesystem>
#include <set>

#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/objectives/term.h"
#include "engine/io/checksum.h"
#include "engine/io/files.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr const char* kVersionPrefix = "AGON_ALGORITHMS_";  // tools/dev/cmake/plugin_abi.cmake

/// Returns the agon version that a library with these `bytes` was linked against ("0.1.0_0123456789ab"), or "" if none.
std::string version_needed(const std::string& bytes) {
  // The version is the rest of a symbol version name in the library's string table.
  const std::string prefix = std::string(1, '\0') + kVersionPrefix;
  const size_t found = bytes.find(prefix);
  return found == std::string::npos ? "" : std::string(bytes.c_str() + found + prefix.size());
}

std::vector<std::string>& opened() {
  static std::vector<std::string> paths;
  return paths;
}

/// Describes the code of a loaded plugin.
struct PluginCode {
  uint64_t hash = 0;                 ///< of its file
  std::set<std::string> algorithms;  ///< those that it has registered
  bool has_parts = false;            ///< It has registered layers or terms, which any algorithm may use.
};

std::vector<PluginCode>& plugin_codes() {
  static std::vector<PluginCode> codes;
  return codes;
}

std::set<std::string> registered_algorithms() {
  std::set<std::string> names;
  for (const auto& [name, kind] : algorithm_kinds()) names.insert(name);
  return names;
}

/// Returns the hash of the running executable, even if its file has since been replaced.
uint64_t executable_hash() {
  static const uint64_t hash = [] {
    const MappedFile file("/proc/self/exe");
    return checksum64(file.bytes().data(), file.bytes().size());
  }();
  return hash;
}

}  // namespace

std::string code_hash(const std::string& algorithm) {
  std::vector<uint64_t> hashes;
  if (main_program() && main_program()->name == algorithm) hashes.push_back(executable_hash());
  for (const PluginCode& plugin : plugin_codes())
    if (plugin.has_parts || plugin.algorithms.contains(algorithm)) hashes.push_back(plugin.hash);
  if (hashes.empty()) return "";
  std::ranges::sort(hashes);  // The order of --plugin does not matter.
  return checksum_text(checksum64(hashes.data(), hashes.size() * sizeof(uint64_t)));
}

const std::vector<std::string>& loaded_plugins() { return opened(); }

void load_plugin(const std::string& file) {
  std::error_code ignored;
  if (!std::filesystem::is_regular_file(file, ignored))
    fail(ErrorCode::kUsage, "plugin {} does not exist; pass its path with --plugin FILE.so", file);
  const std::string path = std::filesystem::canonical(file).string();
  if (!is_utf8(path)) fail(ErrorCode::kUsage, "the plugin path {} is not valid UTF-8; rename the file", file);
  const std::string bytes = read_text(path);
  const std::string version = version_needed(bytes);
  if (version.empty())
    fail(ErrorCode::kUsage,
         "{} is not an agon plugin; expected a shared library that defines an AlgorithmRegistration, a "
         "LayerRegistration or a TermRegistration, and links to agon::agon",
         file);
  if (std::find(opened().begin(), opened().end(), path) != opened().end()) return;
  const auto count_parts = [] { return layer_kinds().size() + detail::term_kinds().size(); };
  const size_t parts_before = count_parts();
  const std::set<std::string> algorithms_before = registered_algorithms();
  void* library = dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (!library) {
    const std::string reason = dlerror();
    if (reason.find(kVersionPrefix + version) != std::string::npos)
      fail(ErrorCode::kUsage,
           "{} was built for another agon version ({}: version and header hash); rebuild it against this installation",
           file, version);
    if (reason.find("failed to map segment") != std::string::npos)
      fail(ErrorCode::kUsage, "the plugin {} is on a file system mounted noexec; copy it elsewhere", file);
    fail(ErrorCode::kUsage, "cannot load the plugin {}: {}", file, reason);
  }
  PluginCode code{checksum64(bytes.data(), bytes.size()), registered_algorithms(), count_parts() > parts_before};
  for (const std::string& name : algorithms_before) code.algorithms.erase(name);
  if (code.algorithms.empty() && !code.has_parts)
    fail(ErrorCode::kUsage,
         "{} adds no algorithm, layer or term: the names that it registers are already taken; choose other names",
         file);
  opened().push_back(path);
  plugin_codes().push_back(std::move(code));
}

}  // namespace agon
