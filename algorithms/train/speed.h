// Measures a device's throughput, to convert between operation counts and time.
#pragma once

#include <functional>

#include "kernels/runtime/counting_device.h"

namespace agon {

/// Holds the measured throughput of a device.
struct Speed {
  double flops = 0;   ///< GEMM throughput in FLOP/s.
  double bytes = 0;   ///< Memory bandwidth in bytes/s.
  double launch = 0;  ///< Launch overhead of one operation, in seconds.

  /// Estimates the seconds that this device needs for the operations that a CountingDevice has counted.
  double seconds(const Cost& cost) const {
    return cost.flops / flops + cost.bytes / bytes + static_cast<double>(cost.launches) * launch;
  }
};

/// Measures the throughput of `device`, with GEMMs in `precision`. Takes a few tenths of a second.
Speed measure_speed(Device& device, Precision precision);

/// Returns the seconds per call of `run` when `queued` calls are made between synchronizations: the best of five
/// repetitions after one warm-up.
double best_seconds(Device& device, const std::function<void()>& run, int queued);

}  // namespace agon
