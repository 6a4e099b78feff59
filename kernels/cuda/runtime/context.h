#pragma once

// The per-GPU state that launchers use, and the declarations of all launchers.

#include <cstdint>
#include <optional>
#include <string>

#include "kernels/common/elementwise_chain.h"
#include "kernels/cuda/conv/cudnn_conv.h"
#include "kernels/cuda/mixing_plan.h"
#include "kernels/cuda/runtime/autotuner.h"
#include "kernels/cuda/runtime/check.h"
#include "kernels/cuda/runtime/datasets.h"
#include "kernels/cuda/runtime/device_error.h"
#include "kernels/cuda/runtime/memory.h"
#include "kernels/cuda/runtime/stream.h"
#include "kernels/ops.h"

namespace agon::cuda {

/// Locates weights in cuDNN's layout that several operations share; see TransposedWeights.
struct WeightCopy {
  const float* source = nullptr;  ///< the weights in agon's layout
  int64_t offset = 0;             ///< bytes into Context::weight_copies()
  int64_t total_bytes = 0;        ///< of all copies of the list
  std::optional<int64_t> stride;  ///< floats between its replicas, once an operation has filled it
};

/// Owns the stream, library handles, allocator and workspace of one GPU.
class Context {
 public:
  /// Initializes GPU number `index`. `name` appears in error messages.
  explicit Context(int index, const std::string& name);
  ~Context();
  Context(const Context&) = delete;
  Context& operator=(const Context&) = delete;

  /// Returns the GPU's compute capability, such as 75 for a T4.
  int compute_capability() const { return compute_capability_; }
  /// Returns the bytes of the GPU's memory.
  int64_t total_memory() const { return total_memory_; }
  /// Returns the stream on which all work is queued.
  cudaStream_t stream() const { return stream_; }
  /// Returns the cuBLAS handle.
  cublasHandle_t blas() const { return blas_; }
  /// Returns the cuDNN convolutions.
  Cudnn& cudnn() { return cudnn_; }
  /// Returns the device memory allocator.
  CachingAllocator& memory() { return memory_; }
  const CachingAllocator& memory() const { return memory_; }
  /// Returns the datasets that ops::LoadBatch reads.
  Datasets& datasets() { return datasets_; }
  /// Returns the autotuner of GEMMs and convolutions.
  Autotuner& autotuner() { return autotuner_; }
  const Autotuner& autotuner() const { return autotuner_; }

  /// Returns a workspace that is valid until the next operation, 256-byte aligned and uninitialized. Throws Error(kRun)
  /// if the workspace must grow during a graph capture. That should not happen, because each operation runs eagerly
  /// first.
  void* scratch(size_t bytes);
  /// Returns scratch() as `count` elements of T.
  template <class T>
  T* scratch_of(int64_t count) {
    return static_cast<T*>(scratch(static_cast<size_t>(count) * sizeof(T)));
  }
  /// Returns `count` counters for is_last_block(), which are zero between launches. Grows as scratch() does.
  uint32_t* counters(int64_t count);
  /// Returns the memory of each WeightCopy, which is valid until the next list of operations. Grows as scratch() does.
  void* weight_copies(size_t bytes);
  /// Returns the mapped host memory in which kernels report invalid data.
  DeviceError* device_error() const { return device_error_; }
  /// Returns a counter that changes whenever memory moves, which invalidates all captured graphs.
  int generation() const { return generation_ + memory_.trims() + datasets_.removals(); }

  bool capturing = false;             ///< true while a graph is being captured
  DeviceMixing mixing;                ///< mixing matrix of the operation being launched, if any
  WeightCopy* weight_copy = nullptr;  ///< of the operation being launched, if any

 private:
  struct Workspace {
    void* data = nullptr;
    size_t bytes = 0;
  };
  /// Replaces the workspace if it has fewer than `bytes`, and returns true if it did.
  bool grow(Workspace& workspace, size_t bytes);

  int compute_capability_;
  int64_t total_memory_;
  Stream stream_;
  CachingAllocator memory_;
  Datasets datasets_;
  Autotuner autotuner_;
  Cudnn cudnn_;
  cublasHandle_t blas_ = nullptr;
  void* blas_workspace_ = nullptr;
  Workspace scratch_, counters_, weight_copies_;
  DeviceError* device_error_ = nullptr;
  int generation_ = 0;
};

/// Queues an operation; there is one overload for each struct in kernels/ops.h.
#define AGON_DECLARE(Operation) void launch(Context& context, const ops::Operation& operation);
AGON_OPERATIONS(AGON_DECLARE)
#undef AGON_DECLARE
void launch(Context& context, const ElementwiseChain& chain);

/// Queues a device-to-device copy as a kernel. Unlike a memcpy node, a kernel does not tie a graph to an allocation.
void launch_copy(Context& context, void* to, const void* from, size_t bytes);

}  // namespace agon::cuda
