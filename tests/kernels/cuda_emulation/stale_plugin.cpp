// A plugin with an outdated ABI, which agon must reject.
#include "kernels/runtime/plugin.h"

extern "C" const void* agon_device_plugin() {
  static const agon::DevicePlugin plugin{"0.0.1 (outdated)", nullptr, nullptr, nullptr};
  return &plugin;
}
