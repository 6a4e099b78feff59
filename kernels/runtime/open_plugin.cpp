// Loads plugins, and searches the CUDA toolkit and Python wheels for the NVIDIA libraries that they need.
#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <set>
#include <vector>

#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace fs = std::filesystem;

namespace agon {
namespace {

/// Returns the folder of libagon.so, which also holds the plugins.
fs::path library_folder() {
  Dl_info info{};
  if (!dladdr(reinterpret_cast<const void*>(&library_folder), &info) || !info.dli_fname) return ".";
  return fs::absolute(info.dli_fname).lexically_normal().parent_path();
}

/// Returns the folders of the `nvidia-*` Python packages. Asks the interpreter, which knows about virtual environments,
/// user packages and wrappers.
std::vector<fs::path> python_packages() {
  std::vector<fs::path> found;
  // NOLINTNEXTLINE(bugprone-command-processor): the command is a constant
  std::FILE* pipe = popen(  // excludes the current folder from sys.path, since it is untrusted
      "python3 -c 'import sys; sys.path = [p for p in sys.path if p]; import nvidia; print(*nvidia.__path__, "
      "sep=\"\\n\")' 2>/dev/null",
      "r");
  if (!pipe) return found;
  std::string text;
  char part[1024];
  while (const size_t count = std::fread(part, 1, sizeof part, pipe)) text.append(part, count);
  pclose(pipe);
  for (size_t begin = 0, end; (end = text.find('\n', begin)) != std::string::npos; begin = end + 1)
    found.emplace_back(text.substr(begin, end - begin));
  return found;
}

/// Returns the library folders of CUDA toolkits, conda and Python wheels, which the dynamic loader may not search.
const std::vector<fs::path>& vendor_folders() {
  static const std::vector<fs::path> folders = [] {
    std::vector<fs::path> list;
    std::error_code ignored;
    for (const char* name : {"CUDA_HOME", "CUDA_PATH"})
      if (const char* toolkit = std::getenv(name)) list.push_back(fs::path(toolkit) / "lib64");
    list.emplace_back("/usr/local/cuda/lib64");
    if (const char* conda = std::getenv("CONDA_PREFIX")) list.push_back(fs::path(conda) / "lib");
    for (const fs::path& packages : python_packages())
      for (const auto& package : fs::directory_iterator(packages, ignored)) list.push_back(package.path() / "lib");
    return list;
  }();
  return folders;
}

/// Returns text to append to an error message if another version of a missing library is installed, or else "".
std::string other_versions(const std::string& library) {
  const std::string stem = library.substr(0, library.find(".so") + 3) + ".";
  std::error_code ignored;
  for (const fs::path& folder : vendor_folders())
    for (const auto& file : fs::directory_iterator(folder, ignored))
      if (const std::string name = file.path().filename(); name.rfind(stem, 0) == 0)
        return fmt::format("; there is {} in {}", name, folder.string());
  return {};
}

/// Returns advice to append to an error message if the missing `library` is one of NVIDIA's and `plugin` was installed
/// with agon's Python package. Otherwise returns "".
std::string install_hint(const fs::path& plugin, const std::string& library) {
  const bool from_nvidia = library.starts_with("libcu") || library.starts_with("libnccl");
  const bool in_package = fs::exists(plugin.parent_path() / "../__main__.py");
  return from_nvidia && in_package ? "; for CUDA 12, pip install agon's wheel with the extra [cuda]" : "";
}

/// Calls dlopen(), loading missing dependencies from vendor_folders(). Returns null and sets `reason` on failure.
void* open_library(const fs::path& path, int mode, std::string& reason) {
  // dlopen() names one missing dependency at a time. Load that dependency and retry, but search for each only once.
  std::set<std::string> searched;
  while (true) {
    if (void* library = dlopen(path.c_str(), mode)) return library;
    reason = dlerror();
    const size_t end = reason.find(": cannot open shared object file");
    if (end == std::string::npos) return nullptr;
    const std::string missing = reason.substr(0, end);
    bool found = false;
    if (searched.insert(missing).second)
      for (const fs::path& folder : vendor_folders()) {
        // Once it is loaded, the dynamic loader resolves its soname to this copy.
        found = fs::exists(folder / missing) && open_library(folder / missing, RTLD_NOW | RTLD_LOCAL, reason);
        if (found) break;
      }
    if (found) continue;
    reason = fmt::format(
        "it needs {}, which was not found (searched the system library path, the CUDA toolkit, conda and python3's "
        "packages){}{}",
        missing, other_versions(missing), install_hint(path, missing));
    return nullptr;
  }
}

/// Returns why the plugin at `path` does not exist, and what to do. If CMake skipped the plugin, it has written the
/// reason to a file with the extension ".skipped".
std::string why_missing(fs::path path) {
  std::string reason;
  if (std::getline(std::ifstream(path.replace_extension(".skipped")), reason)) return reason;
  return fmt::format("{} does not exist; run tools/quickstart on this machine", path.replace_extension(".so").string());
}

}  // namespace

const void* open_plugin(const std::string& kind, const char* entry_name, std::string& reason, PluginSymbols symbols) {
  std::string file = "libagon_" + kind + ".so";
  for (char& c : file)
    if (c == '-') c = '_';
  const auto reject = [&](std::string why) {
    reason = std::move(why);
    return nullptr;
  };
  const char* folder = std::getenv("AGON_PLUGIN_PATH");
  const fs::path path = (folder && *folder ? fs::path(folder) : library_folder()) / file;
  if (!fs::exists(path))
    return reject(fmt::format("this build of agon has no {} plugin ({})", kind, why_missing(path)));
  void* library = open_library(path, RTLD_NOW | (symbols == PluginSymbols::kGlobal ? RTLD_GLOBAL : RTLD_LOCAL), reason);
  if (!library) return reject(fmt::format("the {} plugin cannot be opened: {}", kind, reason));
  // The entry point returns a struct whose first member is the ABI string, which must match this program's.
  auto* entry = reinterpret_cast<PluginEntry*>(dlsym(library, entry_name));
  const void* plugin = entry ? entry() : nullptr;
  const char* abi = plugin ? *static_cast<const char* const*>(plugin) : nullptr;
  if (!abi) return reject(fmt::format("{} is not an agon plugin", path.string()));
  if (std::string(abi) != AGON_PLUGIN_ABI)
    return reject(fmt::format("{} was built for agon {}, but this is {}; rebuild the plugin", path.string(), abi,
                              AGON_PLUGIN_ABI));
  return plugin;
}

}  // namespace agon
