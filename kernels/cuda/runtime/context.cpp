// Stream, library handles and work space of one GPU.
#include "kernels/cuda/runtime/context.h"

#include <spdlog/spdlog.h>

#include <utility>

#include "kernels/error.h"

namespace agon::cuda {
namespace {

constexpr size_t kBlasSpace = size_t{32} << 20;  // what NVIDIA recommends for Hopper; captured graphs know its address

std::string choices_key(int index) {
  cudaDeviceProp properties{};
  check(cudaGetDeviceProperties(&properties, index), "asking for its properties");
  return fmt::format("{} cudnn {}", properties.name, cudnnGetVersion());
}

}  // namespace

Context::Context(int index, const std::string& name) : memory_(name), autotuner_(choices_key(index)) {
  check(cudaSetDevice(index), "opening it");
  check(cudaStreamCreateWithFlags(&stream_, cudaStreamNonBlocking), "opening a stream");
  check(cublasCreate(&blas_), "opening cuBLAS");
  check(cublasSetStream(blas_, stream_), "opening cuBLAS");
  blas_space_ = memory_.take(kBlasSpace);
  check(cublasSetWorkspace(blas_, blas_space_, kBlasSpace), "opening cuBLAS");
  void* shared = nullptr;
  check(cudaHostAlloc(&shared, sizeof(DeviceError), cudaHostAllocMapped), "opening it");
  device_error_ = static_cast<DeviceError*>(shared);
  *device_error_ = {};
}

Context::~Context() {
  if (dnn_) (void)cudnnDestroy(dnn_);
  if (blas_) (void)cublasDestroy(blas_);
  if (stream_) (void)cudaStreamDestroy(stream_);
  if (device_error_) (void)cudaFreeHost(device_error_);
}

cudnnHandle_t Context::dnn() {
  if (std::exchange(dnn_asked_for_, true)) return dnn_;
  if (const cudnnStatus_t status = cudnnCreate(&dnn_); status != CUDNN_STATUS_SUCCESS) {
    spdlog::warn("convolutions are computed without cuDNN: version {} cannot be opened here ({})", cudnnGetVersion(),
                 cudnnGetErrorString(status));
    return dnn_ = nullptr;
  }
  check(cudnnSetStream(dnn_, stream_), "opening cuDNN");
  return dnn_;
}

void* Context::scratch(size_t bytes) {
  if (bytes > scratch_bytes_) {
    if (capturing)
      fail(ErrorCode::kRun, "work space of {} bytes was asked for during a capture; please report it", bytes);
    if (scratch_) memory_.give(scratch_);
    scratch_ = nullptr, scratch_bytes_ = 0;
    scratch_ = memory_.take(bytes);
    scratch_bytes_ = bytes;
    ++generation_;
  }
  return scratch_;
}

}  // namespace agon::cuda
