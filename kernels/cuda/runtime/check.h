#pragma once

// Error checking for CUDA and cuBLAS calls.

#include <cublas_v2.h>
#include <cuda_runtime.h>

#include <cstdint>

namespace agon::cuda {

/// Throws Error(kRun) if a CUDA call failed, or Error(kUsage) if the plugin has no code for this GPU. `action`
/// completes "failed while ...", such as "launching a kernel".
void check(cudaError_t error, const char* action);
/// Throws Error(kRun) if a cuBLAS call failed.
void check(cublasStatus_t status, const char* action);

/// Throws Error(kRun) if a replica has too many elements for 32-bit indices.
void check_count(int64_t count);

}  // namespace agon::cuda
