#pragma once

// The entry points of the CPU backend.

#include <memory>
#include <string>

#include "kernels/device.h"

namespace agon::cpu {

/// Opens the CPU. With threads = 0, the usable cores are divided among the ranks on this machine.
std::shared_ptr<Device> open(int threads);
/// Returns the version of oneDNN, such as "oneDNN 2.7.3".
std::string libraries();

}  // namespace agon::cpu
