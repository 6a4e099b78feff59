// Opens devices by name: the built-in CPU backend and GPU plugins.
#include <dlfcn.h>

#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <map>
#include <mutex>

#include "kernels/cpu/open.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "kernels/runtime/missing_driver.h"
#include "kernels/runtime/plugin.h"
#include "kernels/runtime/profiler.h"

namespace agon {
namespace {

/// Holds a loaded plugin, or the reason why it could not be loaded.
struct Plugin {
  const DevicePlugin* entry = nullptr;
  std::string reason;
};

Plugin load(const std::string& kind) {
  Plugin plugin;
  plugin.entry = static_cast<const DevicePlugin*>(open_plugin(kind, kDevicePluginEntry, plugin.reason));
  return plugin;
}

/// Loads a plugin on first use. Plugins are never unloaded, because their devices may outlive any scope.
const Plugin& plugin(const std::string& kind) {
  static std::mutex mutex;
  static std::map<std::string, Plugin> loaded;
  std::lock_guard lock(mutex);
  const auto found = loaded.find(kind);
  return found != loaded.end() ? found->second : loaded.emplace(kind, load(kind)).first->second;
}

bool gpus_are_hidden() {
  const char* const visible = std::getenv("CUDA_VISIBLE_DEVICES");
  return visible && !*visible;
}

bool has_driver() {
  static const bool loaded = dlopen("libcuda.so.1", RTLD_LAZY | RTLD_LOCAL) != nullptr;
  return loaded;
}

/// Returns the reason why no GPU can be used, or "" if there may be one. This check avoids loading the CUDA plugin and
/// its 200 MB of libraries on machines without a GPU.
std::string no_gpu_reason() {
  if (gpus_are_hidden()) return "CUDA_VISIBLE_DEVICES is empty";
  return has_driver() ? "" : missing_driver().value_or("this machine has no NVIDIA driver");
}

/// Returns the number of devices of a kind. Sets `reason` if there are none.
int count(const std::string& kind, std::string& reason) {
  if (kind == "cuda") {
    reason = no_gpu_reason();
    if (!reason.empty()) return 0;
  }
  const Plugin& found = plugin(kind);
  reason = found.reason;
  return found.entry ? found.entry->count(reason) : 0;
}

/// Returns true for "cuda" and for variants such as "cuda-emulated".
bool is_gpu_kind(const std::string& kind) {
  return kind == "cuda" ||
         (kind.rfind("cuda-", 0) == 0 && kind.find_first_not_of("abcdefghijklmnopqrstuvwxyz-") == std::string::npos);
}

/// Returns 2 for "cuda:2", and nothing for "cuda".
std::optional<int> index_of(const std::string& name, const std::string& kind) {
  if (kind == name) return {};
  const char *first = name.data() + kind.size() + 1, *last = name.data() + name.size();
  int index = -1;
  const auto [end, error] = std::from_chars(first, last, index);
  if (error != std::errc() || end != last || index < 0)
    fail(ErrorCode::kUsage, "device \"{}\" does not end in a number, expected {}:0, {}:1, ...", name, kind, kind);
  return index;
}

/// Opens this rank's GPU and falls back to the CPU. Warns once about the fallback if the machine may have a GPU.
std::shared_ptr<Device> open_best(int threads) {
  if (gpus_are_hidden() || (!has_driver() && !missing_driver())) return cpu::open(threads);
  std::string reason;
  const int devices = count("cuda", reason);
  try {
    if (devices > 0) return plugin("cuda").entry->open(default_gpu_index(devices));
  } catch (const Error& error) {
    reason = error.what();
  }
  static std::once_flag warned;
  std::call_once(warned, [&] { log_warning("falling back to the CPU: {}", reason); });
  return cpu::open(threads);
}

}  // namespace

std::string cpu_libraries() { return cpu::libraries(); }

int default_gpu_index(int devices) {
  // Launchers nest, and the innermost one counts. torchrun is inside any other, and srun outside.
  if (const char* number = std::getenv("LOCAL_RANK"); number && std::getenv("RANK"))
    return std::max(0, std::atoi(number)) % devices;
  for (const char* name : {"OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "LOCAL_RANK", "SLURM_LOCALID"})
    if (const char* number = std::getenv(name)) return std::max(0, std::atoi(number)) % devices;
  return 0;
}

std::optional<NativeQueue> native_queue(Device& wrapped) {
  Device& device = without_profiler(wrapped);
  const std::string name = device.name(), kind = name.substr(0, name.find(':'));
  if (kind.rfind("cuda", 0) != 0) return {};
  return plugin(kind).entry->queue(device);
}

/// Opens a device as open_device() does, but without the profiler.
static std::shared_ptr<Device> open_unwrapped(const std::string& name, int threads) {
  if (threads < 0) fail(ErrorCode::kUsage, "expected 0 threads (all cores) or a positive number, got {}", threads);
  if (name == "auto") return open_best(threads);
  if (name == "cpu") return cpu::open(threads);
  const std::string kind = name.substr(0, name.find(':'));
  if (!is_gpu_kind(kind)) fail(ErrorCode::kUsage, "unknown device \"{}\", expected auto, cpu, cuda or cuda:K", name);
  const std::optional<int> requested = index_of(name, kind);
  std::string reason;
  const int devices = count(kind, reason);
  if (devices == 0)
    fail(ErrorCode::kUsage, "device \"{}\" is not available: {}; use the device \"cpu\" instead", name, reason);
  const int index = requested.value_or(default_gpu_index(devices));
  if (index >= devices)
    fail(ErrorCode::kUsage, "device \"{}\" is not available: there {} {}, {}:0{}", name, devices == 1 ? "is" : "are",
         devices == 1 ? "only one" : fmt::format("only {}", devices), kind,
         devices == 1 ? "" : fmt::format(" to {}:{}", kind, devices - 1));
  return plugin(kind).entry->open(index);
}

std::shared_ptr<Device> open_device(const std::string& name, int threads) {
  return with_profiler(open_unwrapped(name, threads));
}

std::vector<DeviceInfo> list_devices() {
  std::vector<DeviceInfo> list{{"cpu", cpu::open(0)->description(), true}};
  std::string reason;
  const int devices = count("cuda", reason);
  for (int i = 0; i < devices; ++i)
    list.push_back({fmt::format("cuda:{}", i), plugin("cuda").entry->describe(i), true});
  if (devices == 0) list.push_back({"cuda", reason, false});
  return list;
}

}  // namespace agon
