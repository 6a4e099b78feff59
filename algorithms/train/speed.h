// Measures a device's throughput, to convert between operation counts and time.
#pragma once

#include <functional>

#include "algorithms/auto/auto_config.h"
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

/// Returns `settings` with run.tflop set to what this machine computes in run.minutes, or unchanged if run.minutes is 0
/// or run.tflop is already set. Times a few iterations on blank data with all workers, or one GPU's share of them, in
/// this process, which takes a few seconds. Throws like auto_config().
Settings convert_minutes(Settings settings, const DataShape& data, const Hardware& hardware = {});

/// Returns `settings` with nothing left to choose, for run.device on each of `processes`. Without a budget, a GPU gets
/// the minutes that two cores need for their default, but at most kManyEpochs and the measured width. A deterministic
/// GPU gets the settings of CPUs. Collective; only rank 0 looks at its device. Throws like auto_config().
Settings complete_settings(Settings settings, const DataShape& data, Communicator& processes);

}  // namespace agon
