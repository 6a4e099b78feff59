#include "algorithms/core/plugins.h"

#include <dlfcn.h>

#include <algorithm>
#include <filesystem>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/registry.h"
#include "engine/io/files.h"
#include "engine/nn/graph/layer_list.h"
#include "engine/text.h"

namespace agon {
namespace {

constexpr const char* kVersionPrefix = "AGON_ALGORITHMS_";  // tools/dev/cmake/plugin_abi.cmake

/// Returns the agon version that the library at `path` was linked against ("0.1.0_0123456789ab"), or "" if none.
std::string version_needed(const std::string& path) {
  // The version is the rest of a symbol version name in the library's string table.
  const std::string bytes = read_text(path);
  const std::string prefix = std::string(1, '\0') + kVersionPrefix;
  const size_t found = bytes.find(prefix);
  return found == std::string::npos ? "" : std::string(bytes.c_str() + found + prefix.size());
}

std::vector<std::string>& opened() {
  static std::vector<std::string> paths;
  return paths;
}

}  // namespace

const std::vector<std::string>& loaded_plugins() { return opened(); }

void load_plugin(const std::string& file) {
  std::error_code ignored;
  if (!std::filesystem::is_regular_file(file, ignored))
    fail(ErrorCode::kUsage, "plugin {} does not exist; pass its path with --plugin FILE.so", file);
  const std::string path = std::filesystem::canonical(file).string();
  if (!is_utf8(path)) fail(ErrorCode::kUsage, "the plugin path {} is not valid UTF-8; rename the file", file);
  const std::string version = version_needed(path);
  if (version.empty())
    fail(ErrorCode::kUsage,
         "{} is not an agon plugin; expected a shared library that defines an AlgorithmRegistration, a "
         "LayerRegistration or a TermRegistration, and links to agon::agon",
         file);
  if (std::find(opened().begin(), opened().end(), path) != opened().end()) return;
  const auto registered = [] { return algorithm_kinds().size() + layer_kinds().size() + detail::term_kinds().size(); };
  const size_t before = registered();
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
  if (registered() == before)
    fail(ErrorCode::kUsage,
         "{} adds no algorithm, layer or term: the names that it registers are already taken; choose other names",
         file);
  opened().push_back(path);
}

}  // namespace agon
