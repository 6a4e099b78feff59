// Convolutions with cuDNN.
#include "kernels/cuda/conv/cudnn_conv.h"

#ifndef AGON_WITHOUT_CUDNN
#include <cudnn.h>
#endif

#include <algorithm>
#include <array>
#include <cstdint>
#include <map>
#include <utility>

#include "kernels/common/input_checks.h"
#include "kernels/common/workspace.h"
#include "kernels/cuda/runtime/context.h"
#include "kernels/cuda/transpose.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon::cuda {

std::string shape_of(const ops::Convolution& op) {
  const char* const directions[] = {"forward", "input grad", "weight grad"};
  return fmt::format("conv {} B{} {}x{}x{} to {}x{}x{} k{} s{} p{}{} {}", directions[static_cast<int>(op.direction)],
                     op.batch, op.height, op.width, op.in_channels, op.out_height, op.out_width, op.out_channels,
                     text(op.kernel), op.stride, text(op.pad), op.groups > 1 ? fmt::format(" g{}", op.groups) : "",
                     precision_name(op.precision));
}

#ifdef AGON_WITHOUT_CUDNN

std::string Cudnn::version() { return "no cuDNN"; }

std::function<void()> Cudnn::prepare(Context&, const ops::Convolution&, bool, int) { return nullptr; }

#else

namespace {

using Direction = ops::Convolution::Direction;

constexpr int64_t kMaxReplicas = 16;  // limit for calling cuDNN once per replica

void check(cudnnStatus_t status, const char* action) {
  if (status != CUDNN_STATUS_SUCCESS)
    fail(ErrorCode::kRun, "cuDNN failed while {}: {}; resume the run from its last checkpoint", action,
         cudnnGetErrorString(status));
}

/// Holds cuDNN's descriptors, a deterministic algorithm and its workspace size for one shape. Encapsulates the use of
/// cuDNN's legacy convolution API.
class CudnnPlan {
 public:
  /// Creates a plan with number `rank`, from 0, of cuDNN's deterministic algorithms within `max_workspace` bytes.
  /// Returns null if there are fewer.
  static std::unique_ptr<CudnnPlan> make(cudnnHandle_t cudnn, const ops::Convolution& op, size_t max_workspace,
                                         int rank);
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
  /// Asks cuDNN for its algorithms for this direction, and selects one with select(). Returns false if none fits.
  bool choose(cudnnHandle_t cudnn, size_t max_workspace);
  /// Selects number `rank_` of the algorithms, in cuDNN's heuristic order, that are deterministic, respect the
  /// precision and fit in `max_workspace` bytes. Returns false if there is none.
  template <class Performance, class WorkspaceOf>
  bool select(const Performance* found, int count, size_t max_workspace, WorkspaceOf workspace_of);

  ops::Convolution::Direction direction_{};
  Precision precision_{};
  cudnnTensorDescriptor_t x_ = nullptr, y_ = nullptr;
  cudnnFilterDescriptor_t w_ = nullptr;
  cudnnConvolutionDescriptor_t convolution_ = nullptr;
  int rank_ = 0;
  int algorithm_ = 0;
  size_t workspace_ = 0;
};

std::unique_ptr<CudnnPlan> CudnnPlan::make(cudnnHandle_t cudnn, const ops::Convolution& op, size_t max_workspace,
                                           int rank) {
  std::unique_ptr<CudnnPlan> plan(new CudnnPlan);
  plan->rank_ = rank;
  plan->direction_ = op.direction;
  plan->precision_ = op.precision;
  const auto to_int = [](int64_t n) { return static_cast<int>(n); };
  const auto succeeded = [](cudnnStatus_t status) { return status == CUDNN_STATUS_SUCCESS; };
  // CUDNN_DEFAULT_MATH allows tf32, but no lower precision. cuDNN converts fp32 tensors to fp16, but not to bf16.
  cudnnMathType_t math = op.precision == Precision::kFp32 ? CUDNN_FMA_MATH : CUDNN_DEFAULT_MATH;
  if (op.precision == Precision::kFp16) math = CUDNN_TENSOR_OP_MATH_ALLOW_CONVERSION;
  // If cuDNN rejects a descriptor, the other algorithms take over.
  const bool described =
      succeeded(cudnnCreateTensorDescriptor(&plan->x_)) && succeeded(cudnnCreateTensorDescriptor(&plan->y_)) &&
      succeeded(cudnnCreateFilterDescriptor(&plan->w_)) &&
      succeeded(cudnnCreateConvolutionDescriptor(&plan->convolution_)) &&
      succeeded(cudnnSetTensor4dDescriptor(plan->x_, CUDNN_TENSOR_NHWC, CUDNN_DATA_FLOAT, to_int(op.batch),
                                           to_int(op.in_channels), to_int(op.height), to_int(op.width))) &&
      succeeded(cudnnSetTensor4dDescriptor(plan->y_, CUDNN_TENSOR_NHWC, CUDNN_DATA_FLOAT, to_int(op.batch),
                                           to_int(op.out_channels), to_int(op.out_height), to_int(op.out_width))) &&
      succeeded(cudnnSetFilter4dDescriptor(plan->w_, CUDNN_DATA_FLOAT, CUDNN_TENSOR_NHWC, to_int(op.out_channels),
                                           to_int(op.in_channels / op.groups), to_int(op.kernel.height),
                                           to_int(op.kernel.width))) &&
      succeeded(cudnnSetConvolution2dDescriptor(plan->convolution_, to_int(op.pad.height), to_int(op.pad.width),
                                                to_int(op.stride), to_int(op.stride), 1, 1, CUDNN_CROSS_CORRELATION,
                                                CUDNN_DATA_FLOAT)) &&
      succeeded(cudnnSetConvolutionGroupCount(plan->convolution_, to_int(op.groups))) &&
      succeeded(cudnnSetConvolutionMathType(plan->convolution_, math));
  return described && plan->choose(cudnn, max_workspace) ? std::move(plan) : nullptr;
}

CudnnPlan::~CudnnPlan() {
  if (convolution_) (void)cudnnDestroyConvolutionDescriptor(convolution_);
  if (w_) (void)cudnnDestroyFilterDescriptor(w_);
  if (y_) (void)cudnnDestroyTensorDescriptor(y_);
  if (x_) (void)cudnnDestroyTensorDescriptor(x_);
}

template <class Performance, class WorkspaceOf>
bool CudnnPlan::select(const Performance* found, int count, size_t max_workspace, WorkspaceOf workspace_of) {
  for (int i = 0, usable = 0; i < count; ++i) {
    if (found[i].status != CUDNN_STATUS_SUCCESS || found[i].determinism != CUDNN_DETERMINISTIC) continue;
    // Each algorithm comes with its math type. ALLOW_CONVERSION rounds to fp16.
    const cudnnMathType_t math = found[i].mathType;
    const bool is_plain_math = math == CUDNN_FMA_MATH || math == CUDNN_DEFAULT_MATH;
    // Except in fp32, algorithms for tensor cores are allowed too, and the descriptor takes the algorithm's math type.
    if (precision_ != Precision::kFp32) {
      if (math == CUDNN_TENSOR_OP_MATH_ALLOW_CONVERSION && precision_ != Precision::kFp16) continue;
      if (cudnnSetConvolutionMathType(convolution_, math) != CUDNN_STATUS_SUCCESS) continue;
    } else if (!is_plain_math) {
      continue;
    }
    if (workspace_of(found[i].algo, &workspace_) != CUDNN_STATUS_SUCCESS || workspace_ > max_workspace) continue;
    if (usable++ < rank_) continue;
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
             select(found.data(), count, max_workspace, [&](cudnnConvolutionFwdAlgo_t algorithm, size_t* bytes) {
               return cudnnGetConvolutionForwardWorkspaceSize(cudnn, x_, w_, convolution_, y_, algorithm, bytes);
             });
    }
    case Direction::kInputGrad: {
      std::array<cudnnConvolutionBwdDataAlgoPerf_t, kRequested> found{};
      return cudnnGetConvolutionBackwardDataAlgorithm_v7(cudnn, w_, y_, convolution_, x_, kRequested, &count,
                                                         found.data()) == CUDNN_STATUS_SUCCESS &&
             select(found.data(), count, max_workspace, [&](cudnnConvolutionBwdDataAlgo_t algorithm, size_t* bytes) {
               return cudnnGetConvolutionBackwardDataWorkspaceSize(cudnn, w_, y_, convolution_, x_, algorithm, bytes);
             });
    }
    case Direction::kWeightGrad: {
      std::array<cudnnConvolutionBwdFilterAlgoPerf_t, kRequested> found{};
      return cudnnGetConvolutionBackwardFilterAlgorithm_v7(cudnn, x_, y_, convolution_, w_, kRequested, &count,
                                                           found.data()) == CUDNN_STATUS_SUCCESS &&
             select(found.data(), count, max_workspace, [&](cudnnConvolutionBwdFilterAlgo_t algorithm, size_t* bytes) {
               return cudnnGetConvolutionBackwardFilterWorkspaceSize(cudnn, x_, y_, convolution_, w_, algorithm, bytes);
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

// agon stores weights as [Kh Kw Cin, Cout] and cuDNN as [Cout, Kh Kw Cin], so the weights are transposed before the
// calls, or their gradient after them.

/// Returns the weights of `op` in cuDNN's layout, with the stride of `scratch`. They go to the operation's WeightCopy,
/// unless that holds them already, and to `scratch` if there is none. A weight gradient only gets the memory.
StridedPtr<float> weights_for_cudnn(Context& context, const ops::Convolution& op, StridedPtr<float> scratch) {
  if (op.direction == Direction::kWeightGrad) return scratch;
  const bool is_shared = workspace::shares_weights(op);
  StridedPtr<float> to{scratch.data, is_shared ? 0 : scratch.stride};
  WeightCopy* const copy = context.weight_copy;
  const bool has_copy = copy && copy->source == op.w.data;  // The autotuner's check has other operands.
  if (has_copy) {
    const size_t first_float = copy->offset / sizeof(float);
    to.data = static_cast<float*>(context.weight_copies(copy->total_bytes)) + first_float;
  }
  if (has_copy && copy->stride == to.stride) return to;
  transpose(context, is_shared ? 1 : op.replicas, 1, workspace::weight_floats(op) / op.out_channels, op.out_channels,
            op.w, to);
  if (has_copy) copy->stride = to.stride;
  return to;
}

/// Writes cuDNN's `w` to op.w if it is the result.
void store_weight_gradient(Context& context, const ops::Convolution& op, const StridedPtr<float>& w) {
  if (op.direction == Direction::kWeightGrad)
    transpose(context, op.replicas, 1, op.out_channels, workspace::weight_floats(op) / op.out_channels, w, op.w);
}

/// Queues a convolution as one cuDNN call per replica.
void convolve_cudnn(Context& context, cudnnHandle_t cudnn, const CudnnPlan& plan, const ops::Convolution& op) {
  // The scratch memory holds the transposed weights, and then cuDNN's workspace.
  const size_t weight_bytes = workspace::transposed_bytes(op), weight_floats = weight_bytes / sizeof(float);
  auto* const scratch = static_cast<float*>(context.scratch(weight_bytes + plan.workspace()));
  const StridedPtr<float> w = weights_for_cudnn(context, op, {scratch, workspace::transposed_stride(op)});
  for (int64_t r = 0; r < op.replicas; ++r) plan.run(cudnn, op.x.at(r), w.at(r), op.y.at(r), scratch + weight_floats);
  store_weight_gradient(context, op, w);
}

/// Returns one convolution that does the work of all replicas of `op`. Its operands are not set.
ops::Convolution as_one_replica(ops::Convolution op) {
  if (workspace::shares_weights(op)) {
    op.batch *= op.replicas;
  } else {
    op.in_channels *= op.replicas;
    op.out_channels *= op.replicas;
    op.groups *= op.replicas;
  }
  op.replicas = 1;
  return op;
}

/// Queues the convolutions of all replicas as one cuDNN call. One batch needs x and y without gaps between the
/// replicas, and groups need them as [pixels, R, C] instead of [R, pixels, C], so they go through copies in scratch
/// memory.
void convolve_grouped(Context& context, cudnnHandle_t cudnn, const CudnnPlan& plan, const ops::Convolution& op) {
  const int64_t R = op.replicas;
  const int64_t x_pixels = op.batch * op.height * op.width, y_pixels = op.batch * op.out_height * op.out_width;
  // The scratch memory holds w, x, y and cuDNN's workspace, each aligned to 64 floats.
  const auto aligned = [&](int64_t floats) { return (R * floats + 63) / 64 * 64; };
  const int64_t x_at = workspace::transposed_bytes(op) / 4, y_at = x_at + aligned(x_pixels * op.in_channels),
                end = y_at + aligned(y_pixels * op.out_channels);
  auto* const scratch =
      static_cast<float*>(context.scratch(static_cast<size_t>(end) * sizeof(float) + plan.workspace()));
  // Copies x or y from agon's layout to that of the call, or back if it is the output. Axpby with a = 0 is a strided
  // copy.
  const auto permute = [&](const StridedPtr<float>& original, float* grouped, int64_t pixels, int64_t C,
                           bool is_output) {
    if (workspace::shares_weights(op)) C *= std::exchange(pixels, 1);
    const StridedPtr<float> copy{grouped, C};
    launch(context, is_output
                        ? ops::Axpby{R, C, copy, original, /*a=*/0.f, /*b=*/1.f, /*intra_op=*/false, pixels, R * C, C}
                        : ops::Axpby{R, C, original, copy, /*a=*/0.f, /*b=*/1.f, /*intra_op=*/false, pixels, C, R * C});
  };
  const bool writes_x = op.direction == Direction::kInputGrad;
  const bool writes_y = op.direction == Direction::kForward;

  if (!writes_x) permute(op.x, scratch + x_at, x_pixels, op.in_channels, /*is_output=*/false);
  if (!writes_y) permute(op.y, scratch + y_at, y_pixels, op.out_channels, /*is_output=*/false);
  const StridedPtr<float> w = weights_for_cudnn(context, op, {scratch, workspace::weight_floats(op)});
  plan.run(cudnn, scratch + x_at, w.data, scratch + y_at, scratch + end);
  if (writes_x) permute(op.x, scratch + x_at, x_pixels, op.in_channels, /*is_output=*/true);
  if (writes_y) permute(op.y, scratch + y_at, y_pixels, op.out_channels, /*is_output=*/true);
  store_weight_gradient(context, op, w);
}

/// Creates a cuDNN handle for the stream of `context`. Logs a warning and returns null if cuDNN was built for another
/// major version of CUDA, no longer supports the GPU, or fails to initialize.
cudnnHandle_t create_handle(const Context& context) {
  constexpr int kTuring = 75;
  constexpr size_t kFirstWithoutVolta = 91100;  // cuDNN 9.11
  const bool is_before_turing = context.compute_capability() < kTuring;
  const std::string package =
      is_before_turing ? "'nvidia-cudnn-cu12<9.11'" : fmt::format("nvidia-cudnn-cu{}", CUDART_VERSION / 1000);
  if (is_before_turing && cudnnGetVersion() >= kFirstWithoutVolta) {
    log_warning(
        "computing convolutions without cuDNN: found {}, but 9.10 is the last version for GPUs before Turing, such as "
        "the V100; install it (pip install {}) and rebuild",
        Cudnn::version(), package);
    return nullptr;
  }
  cudnnHandle_t handle = nullptr;
  // The builds for CUDA 12 and 13 have the same file names, but each loads its own version of cuBLAS.
  if (const size_t cuda = cudnnGetCudartVersion() / 1000; cuda != CUDART_VERSION / 1000) {
    log_warning(
        "computing convolutions without cuDNN: found {0} for CUDA {1}, expected one for CUDA {2}; install it (pip "
        "install {3}) and rebuild",
        Cudnn::version(), cuda, CUDART_VERSION / 1000, package);
    return nullptr;
  }
  if (const cudnnStatus_t status = cudnnCreate(&handle); status != CUDNN_STATUS_SUCCESS) {
    log_warning("computing convolutions without cuDNN: {} failed to initialize ({})", Cudnn::version(),
                cudnnGetErrorString(status));
    return nullptr;
  }
  check(cudnnSetStream(handle, context.stream()), "initializing cuDNN");
  return handle;
}

}  // namespace

struct Cudnn::State {
  cudnnHandle_t handle = nullptr;                                           ///< null if cuDNN is unusable
  size_t max_workspace = 0;                                                 ///< bytes
  std::map<std::pair<std::string, int>, std::unique_ptr<CudnnPlan>> plans;  ///< by shape and rank

  ~State() {
    if (handle) (void)cudnnDestroy(handle);
  }
};

std::string Cudnn::version() {
  const size_t version = cudnnGetVersion(), major = version < 90000 ? 1000 : 10000;  // 8.9.7 is 8907, 9.1.2 is 90102
  return fmt::format("cuDNN {}.{}.{}", version / major, version % major / 100, version % 100);
}

std::function<void()> Cudnn::prepare(Context& context, const ops::Convolution& op, bool grouped, int rank) {
  // cuDNN requires 16-byte alignment.
  const auto aligned = [](const StridedPtr<float>& block) {
    return reinterpret_cast<uintptr_t>(block.data) % 16 == 0 && block.stride % 4 == 0;
  };
  const bool is_supported =
      grouped ? workspace::grouped_bytes(op) != 0 : op.replicas <= kMaxReplicas && aligned(op.x) && aligned(op.y);
  if (!is_supported) return nullptr;
  // The handle and the plan of each shape are created on first use, but never during a graph capture.
  if (!state_ && !context.capturing) {
    state_ = std::make_shared<State>();
    state_->handle = create_handle(context);
    state_->max_workspace = workspace::cudnn_bytes(context.total_memory());
  }
  if (!state_ || !state_->handle) return nullptr;
  const ops::Convolution call = grouped ? as_one_replica(op) : op;
  const std::pair key{shape_of(call), rank};
  auto known = state_->plans.find(key);
  if (known == state_->plans.end() && !context.capturing)
    known = state_->plans.emplace(key, CudnnPlan::make(state_->handle, call, state_->max_workspace, rank)).first;
  if (known == state_->plans.end() || !known->second) return nullptr;
  return [&context, &op, grouped, handle = state_->handle, plan = known->second.get()] {
    (grouped ? convolve_grouped : convolve_cudnn)(context, handle, *plan, op);
  };
}

#endif

}  // namespace agon::cuda
