// Converts CUDA and cuBLAS status codes to error messages.
#include "kernels/cuda/runtime/check.h"

#include "kernels/error.h"

namespace agon::cuda {
namespace {

/// Returns true for errors after which every later call in this process would fail too.
bool is_device_lost(cudaError_t error) {
  switch (error) {
    case cudaErrorDevicesUnavailable:
    case cudaErrorECCUncorrectable:
    case cudaErrorNvlinkUncorrectable:
    case cudaErrorIllegalAddress:
    case cudaErrorLaunchTimeout:
    case cudaErrorContextIsDestroyed:
    case cudaErrorAssert:
    case cudaErrorHardwareStackError:
    case cudaErrorIllegalInstruction:
    case cudaErrorMisalignedAddress:
    case cudaErrorInvalidAddressSpace:
    case cudaErrorInvalidPc:
    case cudaErrorLaunchFailure:
#if CUDART_VERSION >= 12080
    case cudaErrorContained:
#endif
    case cudaErrorExternalDevice:
    case cudaErrorUnknown:  // reported when a GPU has fallen off the bus
      return true;
    default:
      return false;
  }
}

}  // namespace

void check(cudaError_t error, const char* action) {
  if (error == cudaSuccess) return;
  if (error == cudaErrorMemoryAllocation)
    fail(ErrorCode::kRun, "out of memory on the GPU while {}; use fewer workers or a smaller batch", action);
  if (error == cudaErrorNoKernelImageForDevice || error == cudaErrorInvalidPtx ||
      error == cudaErrorUnsupportedPtxVersion)
    fail(ErrorCode::kUsage, "{}", cudaGetErrorString(error));  // open() adds what to do
  if (is_device_lost(error))
    fail(ErrorCode::kRun, "the GPU was lost while {}: {} ({}); resume the run from its last checkpoint", action,
         cudaGetErrorString(error), cudaGetErrorName(error));
  fail(ErrorCode::kRun, "a CUDA call failed while {}: {} ({}); please report it", action, cudaGetErrorString(error),
       cudaGetErrorName(error));
}

void check(cublasStatus_t status, const char* action) {
  if (status != CUBLAS_STATUS_SUCCESS)
    fail(ErrorCode::kRun, "cuBLAS failed while {}: {}; resume the run from its last checkpoint", action,
         cublasGetStatusString(status));
}

void check_count(int64_t count) {
  if (count > INT32_MAX)
    fail(ErrorCode::kRun,
         "an operation has {} elements in one replica, expected at most {} on a GPU; use a smaller batch", count,
         INT32_MAX);
}

}  // namespace agon::cuda
