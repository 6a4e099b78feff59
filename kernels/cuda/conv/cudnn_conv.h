#pragma once

// Convolutions with cuDNN.

#include <map>
#include <memory>

#include "kernels/cuda/runtime/check.h"
#include "kernels/ops.h"

namespace agon::cuda {

class Context;

/// Holds cuDNN's descriptors, a deterministic algorithm and its workspace size for one shape. Encapsulates the use of
/// cuDNN's legacy convolution API.
class CudnnPlan {
 public:
  /// Creates a plan. Returns null if cuDNN has no deterministic algorithm within `max_workspace` bytes.
  static std::unique_ptr<CudnnPlan> make(cudnnHandle_t cudnn, const ops::Convolution& op, size_t max_workspace);
  ~CudnnPlan();
  CudnnPlan(const CudnnPlan&) = delete;
  CudnnPlan& operator=(const CudnnPlan&) = delete;

  /// Returns the bytes of workspace that run() needs.
  size_t workspace() const { return workspace_; }
  /// Queues the convolution of one replica.
  ///   x [B, H, W, Cin], w [Cout, Kh, Kw, Cin / groups] (cuDNN's NHWC filter layout), y [B, H', W', Cout]
  void run(cudnnHandle_t cudnn, float* x, float* w, float* y, void* workspace) const;

 private:
  CudnnPlan() = default;
  bool choose(cudnnHandle_t cudnn, size_t max_workspace);
  /// Selects the first algorithm in cuDNN's heuristic order that is deterministic, respects the precision and fits in
  /// `max_workspace` bytes. Returns false if there is none.
  template <class Performance, class WorkspaceOf>
  bool select_first(const Performance* found, int count, size_t max_workspace, WorkspaceOf workspace_of);

  ops::Convolution::Direction direction_{};
  Precision precision_{};
  cudnnTensorDescriptor_t x_ = nullptr, y_ = nullptr;
  cudnnFilterDescriptor_t w_ = nullptr;
  cudnnConvolutionDescriptor_t convolution_ = nullptr;
  int algorithm_ = 0;
  size_t workspace_ = 0;
};

/// Caches a device's cuDNN plans by shape.
class CudnnPlanCache {
 public:
  /// Returns the plan for an operation, creating it on first use. Returns null if cuDNN cannot compute the operation,
  /// or if there are too many replicas for one call each.
  const CudnnPlan* plan(Context& context, const ops::Convolution& op);

 private:
  std::map<std::string, std::unique_ptr<CudnnPlan>> plans_;
};

/// Queues a convolution replica by replica, transposing the weights to or from cuDNN's layout. Ignores the epilogue.
void convolve_cudnn(Context& context, const CudnnPlan& plan, const ops::Convolution& op);

/// Returns a cache key for a convolution's direction, shape and precision, independent of the number of replicas.
std::string shape_of(const ops::Convolution& op);

}  // namespace agon::cuda
