#pragma once

// GPUs of a run in several processes: which process takes which GPU, and the queue for a library that sends messages
// between GPUs.

#include <optional>

#include "kernels/device.h"

namespace agon {

/// The GPU, of `devices` on this machine, that a process takes by default: its local rank modulo `devices`. The
/// launcher puts the local rank into the environment; without a launcher it is 0.
int own_device(int devices);

/// A device's queue as its vendor's libraries know it.
struct NativeQueue {
  int index;     ///< of the device, in this process
  void* stream;  ///< a cudaStream_t; what flush() starts goes there
};
/// Nothing for a device without such a queue, as the CPU.
std::optional<NativeQueue> native_queue(Device& device);

}  // namespace agon
