#pragma once

// RAII wrapper of a CUDA stream.

#include "kernels/cuda/runtime/check.h"

namespace agon::cuda {

/// Owns a non-blocking stream. While a blocking one captures a graph, no thread could use the default stream, as
/// PyTorch does.
class Stream {
 public:
  /// Makes GPU number `device` the current one, and creates a stream on it.
  explicit Stream(int device) {
    check(cudaSetDevice(device), "selecting the device");
    check(cudaStreamCreateWithFlags(&stream_, cudaStreamNonBlocking), "creating a stream");
  }
  ~Stream() { (void)cudaStreamDestroy(stream_); }
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;
  operator cudaStream_t() const { return stream_; }

 private:
  cudaStream_t stream_ = nullptr;
};

}  // namespace agon::cuda
