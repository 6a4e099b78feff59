#pragma once

// Diagnosis of machines that have an NVIDIA GPU, but on which the driver's library cannot be loaded.

#include <filesystem>
#include <fstream>
#include <optional>
#include <string>

namespace agon {

/// Returns advice for an error message, for the case that libcuda.so.1 cannot be loaded. Returns nothing if the machine
/// has no NVIDIA GPU. Reads /dev and /sys below `root`.
inline std::optional<std::string> missing_driver(const std::filesystem::path& root = "/") {
  std::error_code ignored;
  if (std::filesystem::exists(root / "dev/nvidiactl", ignored))
    return "NVIDIA's kernel module is loaded, but the driver's libcuda.so.1 was not found; add its folder to "
           "LD_LIBRARY_PATH";
  for (const auto& device : std::filesystem::directory_iterator(root / "sys/bus/pci/devices", ignored)) {
    std::string vendor, kind;
    std::ifstream(device.path() / "vendor") >> vendor;
    std::ifstream(device.path() / "class") >> kind;
    if (vendor == "0x10de" && kind.starts_with("0x03"))  // NVIDIA, display controller
      return "there is an NVIDIA GPU at PCI address " + device.path().filename().string() +
             ", but no driver; install version 525 or newer, or start the container with --gpus all";
  }
  return {};
}

}  // namespace agon
