// Convolutions with cuDNN.
#include "kernels/cuda/conv/cudnn_conv.h"

#include <algorithm>
#include <array>
#include <cstdint>

#include "kernels/common/input_checks.h"
#include "kernels/cuda/runtime/context.h"
#include "kernels/cuda/transpose.h"
#include "kernels/error.h"

namespace agon::cuda {
namespace {

using Direction = ops::Convolution::Direction;

constexpr size_t kMaxWorkspace = size_t{256} << 20;
constexpr int64_t kMaxReplicas = 16;  // each replica needs its own cuDNN call

}  // namespace

std::string shape_of(const ops::Convolution& op) {
  const char* const directions[] = {"forward", "input grad", "weight grad"};
  const char* const precisions[] = {"fp32", "tf32", "bf16"};
  return fmt::format("conv {} B{} {}x{}x{} to {}x{}x{} k{} s{} p{}{} {}", directions[static_cast<int>(op.direction)],
                     op.batch, op.height, op.width, op.in_channels, op.out_height, op.out_width, op.out_channels,
                     text(op.kernel), op.stride, text(op.pad), op.groups > 1 ? fmt::format(" g{}", op.groups) : "",
                     precisions[static_cast<int>(op.precision)]);
}

std::unique_ptr<CudnnPlan> CudnnPlan::make(cudnnHandle_t cudnn, const ops::Convolution& op, size_t max_workspace) {
  std::unique_ptr<CudnnPlan> plan(new CudnnPlan);
  plan->direction_ = op.direction;
  plan->precision_ = op.precision;
  const auto i = [](int64_t n) { return static_cast<int>(n); };
  const auto done = [](cudnnStatus_t status) { return status == CUDNN_STATUS_SUCCESS; };
  // CUDNN_DEFAULT_MATH allows tf32, but no lower precision.
  const cudnnMathType_t math = op.precision == Precision::kTf32 ? CUDNN_DEFAULT_MATH : CUDNN_FMA_MATH;
  // If cuDNN rejects a descriptor, the other algorithms take over.
  const bool described =
      done(cudnnCreateTensorDescriptor(&plan->x_)) && done(cudnnCreateTensorDescriptor(&plan->y_)) &&
      done(cudnnCreateFilterDescriptor(&plan->w_)) && done(cudnnCreateConvolutionDescriptor(&plan->convolution_)) &&
      done(cudnnSetTensor4dDescriptor(plan->x_, CUDNN_TENSOR_NHWC, CUDNN_DATA_FLOAT, i(op.batch), i(op.in_channels),
                                      i(op.height), i(op.width))) &&
      done(cudnnSetTensor4dDescriptor(plan->y_, CUDNN_TENSOR_NHWC, CUDNN_DATA_FLOAT, i(op.batch), i(op.out_channels),
                                      i(op.out_height), i(op.out_width))) &&
      done(cudnnSetFilter4dDescriptor(plan->w_, CUDNN_DATA_FLOAT, CUDNN_TENSOR_NHWC, i(op.out_channels),
                                      i(op.in_channels / op.groups), i(op.kernel.height), i(op.kernel.width))) &&
      done(cudnnSetConvolution2dDescriptor(plan->convolution_, i(op.pad.height), i(op.pad.width), i(op.stride),
                                           i(op.stride), 1, 1, CUDNN_CROSS_CORRELATION, CUDNN_DATA_FLOAT)) &&
      done(cudnnSetConvolutionGroupCount(plan->convolution_, i(op.groups))) &&
      done(cudnnSetConvolutionMathType(plan->convolution_, math));
  return described && plan->choose(cudnn, max_workspace) ? std::move(plan) : nullptr;
}

CudnnPlan::~CudnnPlan() {
  if (convolution_) (void)cudnnDestroyConvolutionDescriptor(convolution_);
  if (w_) (void)cudnnDestroyFilterDescriptor(w_);
  if (y_) (void)cudnnDestroyTensorDescriptor(y_);
  if (x_) (void)cudnnDestroyTensorDescriptor(x_);
}

template <class Performance, class WorkspaceOf>
bool CudnnPlan::select_first(const Performance* found, int count, size_t max_workspace, WorkspaceOf workspace_of) {
  for (int i = 0; i < count; ++i) {
    if (found[i].status != CUDNN_STATUS_SUCCESS || found[i].determinism != CUDNN_DETERMINISTIC) continue;
    // Each algorithm comes with its math type. ALLOW_CONVERSION would round to 16 bits, so it is excluded.
    const cudnnMathType_t math = found[i].mathType;
    const bool exact = math == CUDNN_FMA_MATH || math == CUDNN_DEFAULT_MATH;
    if (precision_ == Precision::kTf32) {
      if (!exact && math != CUDNN_TENSOR_OP_MATH) continue;
      if (cudnnSetConvolutionMathType(convolution_, math) != CUDNN_STATUS_SUCCESS) continue;
    } else if (!exact) {
      continue;
    }
    if (workspace_of(found[i].algo, &workspace_) != CUDNN_STATUS_SUCCESS || workspace_ > max_workspace) continue;
    algorithm_ = static_cast<int>(found[i].algo);
    return true;
  }
  return false;
}

bool CudnnPlan::choose(cudnnHandle_t cudnn, size_t max_workspace) {
  constexpr int kRequested = 8;
  int count = 0;
  switch (direction_) {
    case Direction::kForward: {
      std::array<cudnnConvolutionFwdAlgoPerf_t, kRequested> found{};
      return cudnnGetConvolutionForwardAlgorithm_v7(cudnn, x_, w_, convolution_, y_, kRequested, &count,
                                                    found.data()) == CUDNN_STATUS_SUCCESS &&
             select_first(found.data(), count, max_workspace, [&](cudnnConvolutionFwdAlgo_t algorithm, size_t* bytes) {
               return cudnnGetConvolutionForwardWorkspaceSize(cudnn, x_, w_, convolution_, y_, algorithm, bytes);
             });
    }
    case Direction::kInputGrad: {
      std::array<cudnnConvolutionBwdDataAlgoPerf_t, kRequested> found{};
      return cudnnGetConvolutionBackwardDataAlgorithm_v7(cudnn, w_, y_, convolution_, x_, kRequested, &count,
                                                         found.data()) == CUDNN_STATUS_SUCCESS &&
             select_first(found.data(), count, max_workspace,
                          [&](cudnnConvolutionBwdDataAlgo_t algorithm, size_t* bytes) {
                            return cudnnGetConvolutionBackwardDataWorkspaceSize(cudnn, w_, y_, convolution_, x_,
                                                                                algorithm, bytes);
                          });
    }
    case Direction::kWeightGrad: {
      std::array<cudnnConvolutionBwdFilterAlgoPerf_t, kRequested> found{};
      return cudnnGetConvolutionBackwardFilterAlgorithm_v7(cudnn, x_, y_, convolution_, w_, kRequested, &count,
                                                           found.data()) == CUDNN_STATUS_SUCCESS &&
             select_first(found.data(), count, max_workspace,
                          [&](cudnnConvolutionBwdFilterAlgo_t algorithm, size_t* bytes) {
                            return cudnnGetConvolutionBackwardFilterWorkspaceSize(cudnn, x_, y_, convolution_, w_,
                                                                                  algorithm, bytes);
                          });
    }
  }
  return false;
}

void CudnnPlan::run(cudnnHandle_t cudnn, float* x, float* w, float* y, void* workspace) const {
  const float one = 1.f, zero = 0.f;
  switch (direction_) {
    case Direction::kForward:
      return check(cudnnConvolutionForward(cudnn, &one, x_, x, w_, w, convolution_,
                                           static_cast<cudnnConvolutionFwdAlgo_t>(algorithm_), workspace, workspace_,
                                           &zero, y_, y),
                   "computing a convolution");
    case Direction::kInputGrad:
      return check(cudnnConvolutionBackwardData(cudnn, &one, w_, w, y_, y, convolution_,
                                                static_cast<cudnnConvolutionBwdDataAlgo_t>(algorithm_), workspace,
                                                workspace_, &zero, x_, x),
                   "computing the input gradient of a convolution");
    case Direction::kWeightGrad:
      return check(cudnnConvolutionBackwardFilter(cudnn, &one, x_, x, y_, y, convolution_,
                                                  static_cast<cudnnConvolutionBwdFilterAlgo_t>(algorithm_), workspace,
                                                  workspace_, &zero, w_, w),
                   "computing the weight gradient of a convolution");
  }
}

const CudnnPlan* CudnnPlanCache::plan(Context& context, const ops::Convolution& op) {
  // With bf16, cuDNN would round the output too. It also requires 16-byte alignment.
  const auto aligned = [](const StridedPtr<float>& block) {
    return reinterpret_cast<uintptr_t>(block.data) % 16 == 0 && block.stride % 4 == 0;
  };
  if (op.precision == Precision::kBf16 || op.replicas > kMaxReplicas || !aligned(op.x) || !aligned(op.y))
    return nullptr;
  const std::string shape = shape_of(op);
  const auto known = plans_.find(shape);
  if (known != plans_.end()) return known->second.get();
  if (context.capturing || !context.cudnn()) return nullptr;
  return plans_.emplace(shape, CudnnPlan::make(context.cudnn(), op, kMaxWorkspace)).first->second.get();
}

void convolve_cudnn(Context& context, const CudnnPlan& plan, const ops::Convolution& op) {
  const int64_t taps = op.kernel.area() * op.in_channels / op.groups, count = (taps * op.out_channels + 63) / 64 * 64;
  const size_t weights = static_cast<size_t>(op.replicas * count) * sizeof(float);
  auto* w = static_cast<float*>(context.scratch(weights + plan.workspace()));
  void* workspace = reinterpret_cast<char*>(w) + weights;
  const StridedPtr<float> transposed{w, count};
  const bool reads_weights = op.direction != Direction::kWeightGrad;
  if (reads_weights) transpose(context, op.replicas, 1, taps, op.out_channels, op.w, transposed);
  for (int64_t r = 0; r < op.replicas; ++r)
    plan.run(context.cudnn(), op.x.at(r), transposed.at(r), op.y.at(r), workspace);
  if (!reads_weights) transpose(context, op.replicas, 1, op.out_channels, taps, transposed, op.w);
}

}  // namespace agon::cuda
