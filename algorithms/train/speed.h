#pragma once

#include <functional>

#include "kernels/runtime/counting_device.h"

namespace agon {

/// How fast a device does what training consists of, measured in a few tenths of a second.
struct Speed {
  double flops = 0, bytes = 0;  ///< per second
  double launch = 0;            ///< seconds of an operation that does next to nothing

  /// About how long it takes for operations that a CountingDevice has counted.
  double seconds(const Cost& cost) const {
    return cost.flops / flops + cost.bytes / bytes + static_cast<double>(cost.launches) * launch;
  }
};
Speed measure_speed(Device& device, Precision precision);

/// Seconds that `run` takes if it is queued so many times in a row: the best of a few times.
double best_seconds(Device& device, const std::function<void()>& run, int queued);

}  // namespace agon
