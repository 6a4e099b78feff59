#pragma once

#include <cstddef>
#include <cstdint>

namespace cuda_emulation {

/// What tests may ask of the emulated device, and what it did. Reached through the symbol `cuda_emulation_control`.
struct Control {
  int devices = 1;
  size_t memory = size_t{1} << 33;
  /// Launches until the device is lost for good; -1: never, and it is whole again. At the start of a process, what
  /// $CUDA_EMULATION_LOSE_AFTER says, for tests of whole programs.
  int64_t lose_after = -1;
  size_t others = 0;          ///< bytes of the memory that other programs hold
  int driver = 13000;         ///< the newest CUDA that the driver knows; 0: there is none
  bool kernels_fit = true;    ///< false: nothing was compiled for this GPU
  int next_error = 0;         ///< what the next call to the runtime returns, as a cudaError_t; 0: what it should
  int dnn = 91900;            ///< cuDNN's version; 0: it cannot be opened
  bool dnn_describes = true;  ///< false: cuDNN refuses every description of a tensor
  bool captures_end = true;   ///< false: every capture turns out to be invalid
  /// False: kernels and libraries are queued and counted, but nothing is computed or copied, and the host reads zeros,
  /// on a GPU with the memory of an H200. At the start of a process, what $CUDA_EMULATION_COMPUTES says (0 or 1).
  bool computes = true;

  int64_t launches = 0;  ///< kernels, not counting those within graphs
  int64_t graph_launches = 0;
  int64_t captures = 0;
  int64_t allocations = 0;
  int64_t waits = 0;  ///< the host waited until nothing was left to do
  int64_t host_copies = 0;
  int64_t nodes = 0;  ///< what was queued and can be a node of a graph: kernels, libraries' calls, copies within
};

using ControlEntry = Control*();

}  // namespace cuda_emulation
