#pragma once

// Kernels that nvcc compiles for the interpreter's own tests. They run as 2 blocks of 64 threads on 128 floats.

#include <vector>

namespace ptx {

/// Describes a kernel that is correct, unless it is launched with `planted` set.
struct PlantedFault {
  const char* name;
  void (*launch)(void* stream, float* data, bool planted);
  const char* message;  ///< regular expression that the interpreter's report must match
};

/// Returns at least one fault for every check.
std::vector<PlantedFault> planted_faults();

/// Sets data[i] to control_flow_reference(i), with divergent loops, a call and local memory.
void launch_control_flow(void* stream, float* data);
/// Runs the same source on the host.
float control_flow_reference(int i);

/// Increments the first `threads` elements of each block's 64.
void launch_increment(void* stream, float* data, int threads);

}  // namespace ptx
