// Selects the CPU or a GPU. Only kernels and layers need the methods of a Device, which are in device.h.
#pragma once

#include <memory>
#include <string>
#include <vector>

namespace agon {

class Device;

/// Opens a device by name. Throws Error(kUsage) if the name is invalid or the device is unavailable.
///   "cpu"     uses `threads` threads; 0 divides the cores among the ranks on this machine
///   "cuda"    the GPU of the local rank, or the first GPU without a launcher
///   "cuda:K"  GPU number K
///   "auto"    "cuda" if it opens, else "cpu", with a warning if an NVIDIA driver is installed
std::shared_ptr<Device> open_device(const std::string& name, int threads = 0);

/// Returns a device for dry runs, which has no memory and computes nothing, like PyTorch's "meta" device.
std::shared_ptr<Device> meta_device();

/// Describes an entry of list_devices().
struct DeviceInfo {
  std::string name;         ///< as open_device() accepts it
  std::string description;  ///< the hardware, or the reason why the device is unusable
  bool usable;              ///< false for a backend without devices
};

/// Lists the devices of this machine, the CPU first. A backend without devices has one unusable entry.
std::vector<DeviceInfo> list_devices();

}  // namespace agon
