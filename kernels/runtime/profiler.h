#pragma once

// Times any program's iterations by layer, if the environment variable AGON_PROFILE names a file.

#include "kernels/device.h"

namespace agon {

/// Returns `device` itself unless AGON_PROFILE is set. Otherwise returns a wrapper that waits for each operation and
/// times it. When the process ends, the profiler prints the time of each layer, and writes a trace in Chrome's JSON
/// format, which Perfetto opens, to the file that AGON_PROFILE names. Throws Error(kUsage) if that file cannot be
/// created.
std::shared_ptr<Device> with_profiler(std::shared_ptr<Device> device);

/// Returns the device that with_profiler() has wrapped, or else `device`.
Device& without_profiler(Device& device);

/// Tells the profiler of `device`, if it has one, that a training iteration begins. Earlier operations are not timed.
/// A `rank` above 0 prints no table, and has its number in the name of its trace.
void profile_iteration(Device& device, int64_t iteration, int rank);

}  // namespace agon
