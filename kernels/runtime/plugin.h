#pragma once

// The plugin interface of backends. A plugin is a shared library libagon_<kind>.so beside libagon.so that is loaded on
// demand, so agon starts quickly and runs where the vendor's libraries are missing.

#include <memory>
#include <string>

#include "kernels/device.h"
#include "kernels/runtime/gpu_assignment.h"

namespace agon {

/// Lists the entry points of a device plugin. `abi` must stay the first member: it is checked before the rest is used.
struct DevicePlugin {
  /// AGON_PLUGIN_ABI of the plugin, which must equal the program's.
  const char* abi;
  /// Returns the number of devices. Sets `reason` if there are none.
  int (*count)(std::string& reason);
  /// Returns the name and memory of a device without opening it.
  std::string (*describe)(int index);
  /// Opens a device. Throws Error on failure.
  std::shared_ptr<Device> (*open)(int index);
  /// Returns the stream of a device that `open` returned.
  NativeQueue (*queue)(Device& device);
  /// Returns the versions of the vendor's libraries, such as "CUDA 13.0, cuDNN 9.19.0".
  std::string (*libraries)();
};

/// Names the PluginEntry that a device plugin exports.
inline constexpr const char* kDevicePluginEntry = "agon_device_plugin";

/// Returns a pointer to a struct whose first member is the plugin's ABI string.
using PluginEntry = const void*();

/// Returns the versions of the CPU backend's libraries, as DevicePlugin::libraries does for a plugin.
std::string cpu_libraries();

/// Selects RTLD_LOCAL or RTLD_GLOBAL: whether libraries that are loaded later can use a plugin's symbols.
enum class PluginSymbols { kLocal, kGlobal };

/// Loads libagon_<kind>.so from $AGON_PLUGIN_PATH, or else from beside libagon.so, and returns the result of its
/// function `entry`. Returns null and sets `reason` if loading fails or the ABI differs from this program's.
const void* open_plugin(const std::string& kind, const char* entry, std::string& reason,
                        PluginSymbols symbols = PluginSymbols::kLocal);

}  // namespace agon
