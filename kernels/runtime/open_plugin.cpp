// Opens plugins, and finds NVIDIA's libraries for them where NVIDIA's installers put them.
#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <set>
#include <vector>

#include "kernels/error.h"
#include "kernels/runtime/plugin.h"

namespace fs = std::filesystem;

namespace agon {
namespace {

/// The folder of this library, where its plugins are.
fs::path own_folder() {
  Dl_info info{};
  if (!dladdr(reinterpret_cast<const void*>(&own_folder), &info) || !info.dli_fname) return ".";
  return fs::absolute(info.dli_fname).lexically_normal().parent_path();
}

/// The folders of Python's packages `nvidia-*`, as the interpreter that is in use finds them: it alone knows about
/// virtual environments, user packages and wrappers.
std::vector<fs::path> python_packages() {
  std::vector<fs::path> found;
  std::FILE* answer = popen(  // but not in the current folder, where anybody may have put something of that name
      "python3 -c 'import sys; sys.path = [p for p in sys.path if p]; import nvidia; print(*nvidia.__path__, "
      "sep=\"\\n\")' 2>/dev/null",
      "r");
  if (!answer) return found;
  std::string text;
  char part[1024];
  while (const size_t count = std::fread(part, 1, sizeof part, answer)) text.append(part, count);
  pclose(answer);
  for (size_t begin = 0, end; (end = text.find('\n', begin)) != std::string::npos; begin = end + 1)
    found.emplace_back(text.substr(begin, end - begin));
  return found;
}

/// Where NVIDIA's libraries may be that the dynamic loader does not find by itself: the folders of a CUDA toolkit, and
/// of Python wheels.
const std::vector<fs::path>& vendor_folders() {
  static const std::vector<fs::path> folders = [] {
    std::vector<fs::path> list;
    std::error_code ignored;
    for (const char* name : {"CUDA_HOME", "CUDA_PATH"})
      if (const char* toolkit = std::getenv(name)) list.push_back(fs::path(toolkit) / "lib64");
    list.emplace_back("/usr/local/cuda/lib64");
    for (const fs::path& packages : python_packages())
      for (const auto& package : fs::directory_iterator(packages, ignored)) list.push_back(package.path() / "lib");
    return list;
  }();
  return folders;
}

/// Other versions of a library, for the sentence that says why it is missing: "libcudnn.so.8 in /usr/local/cuda/lib64".
std::string other_versions(const std::string& library) {
  const std::string stem = library.substr(0, library.find(".so") + 3) + ".";
  std::error_code ignored;
  for (const fs::path& folder : vendor_folders())
    for (const auto& file : fs::directory_iterator(folder, ignored))
      if (const std::string name = file.path().filename(); name.rfind(stem, 0) == 0)
        return fmt::format("; there is {} in {}", name, folder.string());
  return {};
}

/// dlopen(), which also finds what the library needs of NVIDIA's.
void* open_library(const fs::path& path, int mode, std::string& reason) {
  for (std::set<std::string> sought;;) {
    if (void* library = dlopen(path.c_str(), mode)) return library;
    reason = dlerror();
    const size_t end = reason.find(": cannot open shared object file");
    if (end == std::string::npos) return nullptr;
    const std::string missing = reason.substr(0, end);
    bool found = false;
    if (sought.insert(missing).second)
      for (const fs::path& folder : vendor_folders())
        // Once it is open, whoever needs a library of its name gets this one.
        if (fs::exists(folder / missing) && (found = open_library(folder / missing, RTLD_NOW | RTLD_LOCAL, reason)))
          break;
    if (found) continue;
    reason = fmt::format(
        "it needs {}, which is not here (looked for by the system, in CUDA's folders and in python3's packages){}",
        missing, other_versions(missing));
    return nullptr;
  }
}

}  // namespace

const void* open_plugin(const std::string& kind, const char* entry_name, std::string& reason, PluginSymbols symbols) {
  std::string file = "libagon_" + kind + ".so";
  for (char& c : file)
    if (c == '-') c = '_';
  const auto refuse = [&](std::string why) {
    reason = std::move(why);
    return nullptr;
  };
  const char* folder = std::getenv("AGON_PLUGIN_PATH");
  const fs::path path = (folder && *folder ? fs::path(folder) : own_folder()) / file;
  if (!fs::exists(path))
    return refuse(fmt::format("this build of agon has no {} plugin (there is no {})", kind, path.string()));
  void* library = open_library(path, RTLD_NOW | (symbols == PluginSymbols::kGlobal ? RTLD_GLOBAL : RTLD_LOCAL), reason);
  if (!library) return refuse(fmt::format("the {} plugin cannot be opened: {}", kind, reason));
  auto* entry = reinterpret_cast<PluginEntry*>(dlsym(library, entry_name));
  const void* plugin = entry ? entry() : nullptr;
  const char* abi = plugin ? *static_cast<const char* const*>(plugin) : nullptr;
  if (!abi) return refuse(fmt::format("{} is not a plugin of agon's", path.string()));
  if (std::string(abi) != AGON_PLUGIN_ABI)
    return refuse(fmt::format("{} was built for agon {}, but this is {}; build both together", path.string(), abi,
                              AGON_PLUGIN_ABI));
  return plugin;
}

}  // namespace agon
