#pragma once

// Multi-GPU support: the default GPU of a rank, and access to a device's CUDA stream for NCCL.

#include <optional>

#include "kernels/device.h"

namespace agon {

/// Returns this process's default GPU: its local rank modulo `devices`. The local rank is read from the launcher's
/// environment variables (mpirun, torchrun, SLURM) and is 0 without a launcher.
int default_gpu_index(int devices);

/// Identifies a device and its stream to the vendor's libraries.
struct NativeQueue {
  int index;     ///< CUDA device index within this process
  void* stream;  ///< the cudaStream_t that flush() submits to
};

/// Returns the stream of a GPU, or nothing for other devices.
std::optional<NativeQueue> native_queue(Device& device);

}  // namespace agon
