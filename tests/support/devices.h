#pragma once

#include <memory>
#include <string>

#include "kernels/device.h"

namespace agon {

/// Returns the name of the device under test: $AGON_TEST_DEVICE, or "cpu". CTest runs programs that use it once per
/// device. If the device is unavailable, all their tests are skipped, or fail if AGON_REQUIRE_CUDA is 1.
const std::string& test_device_name();
/// Returns true if the device under test is the CPU.
bool testing_cpu();

/// Returns the device under test. The CPU uses `threads` threads (0: all cores). Other devices are opened only once, so
/// cached plans, graphs and memory carry over between tests.
std::shared_ptr<Device> test_device(int threads = 0);

}  // namespace agon
