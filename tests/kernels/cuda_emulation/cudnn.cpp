// Emulates cuDNN's channels-last convolutions with loops. Overwrites the workspace with NaN, as a real call may.
#include <algorithm>
#include <array>
#include <cstring>
#include <vector>

#include "control.h"
#include "cudnn.h"
#include "rounding.h"

struct cudnnContext {
  cudaStream_t stream = nullptr;
};
struct cudnnTensorStruct {
  int n = 0, c = 0, h = 0, w = 0;
};
struct cudnnFilterStruct {
  int k = 0, c = 0, h = 0, w = 0;
};
struct cudnnConvolutionStruct {
  int pad_h = 0, pad_w = 0, stride = 0, groups = 1;
  cudnnMathType_t math = CUDNN_DEFAULT_MATH;
  /// Rounds an operand as far as the math type allows.
  float operator()(float operand) const {
    if (math == CUDNN_TENSOR_OP_MATH_ALLOW_CONVERSION) return cuda_emulation::as_fp16(operand);
    return math == CUDNN_FMA_MATH ? operand : cuda_emulation::as_tf32(operand);
  }
};

namespace {

/// Calls use(x index, w index, y index) for every run of w.c multiplications, which is contiguous in x and w.
template <class Use>
void each_run(const cudnnTensorStruct& x, const cudnnFilterStruct& w, const cudnnTensorStruct& y,
              const cudnnConvolutionStruct& s, Use use) {
  for (int64_t n = 0; n < y.n; ++n)
    for (int64_t i = 0; i < y.h; ++i)
      for (int64_t j = 0; j < y.w; ++j)
        for (int64_t u = 0; u < w.h; ++u)
          for (int64_t v = 0; v < w.w; ++v) {
            const int64_t row = i * s.stride - s.pad_h + u, col = j * s.stride - s.pad_w + v;
            if (row < 0 || row >= x.h || col < 0 || col >= x.w) continue;
            for (int64_t group = 0, k = 0; group < s.groups; ++group)
              for (const int64_t end = k + w.k / s.groups; k < end; ++k)
                use(((n * x.h + row) * x.w + col) * x.c + group * w.c, ((k * w.h + u) * w.w + v) * w.c,
                    ((n * y.h + i) * y.w + j) * y.c + k);
          }
}

void axpy(float a, const float* x, float* y, int count) {
#pragma omp simd
  for (int i = 0; i < count; ++i) y[i] += a * x[i];
}

float dot(const float* x, const float* y, int count) {
  float sum = 0;
#pragma omp simd reduction(+ : sum)
  for (int i = 0; i < count; ++i) sum += x[i] * y[i];
  return sum;
}

int64_t size(const cudnnTensorStruct& t) { return int64_t{t.n} * t.c * t.h * t.w; }

/// Returns the workspace that every algorithm needs, although the heuristics report 0.
size_t workspace_of(const cudnnTensorStruct& x) {
  const size_t bytes = cuda_emulation_control()->cudnn_workspace;
  return bytes > 0 ? bytes : std::max<size_t>(4096, size(x) * sizeof(float));
}

bool fits(const cudnnTensorStruct& x, const cudnnFilterStruct& w, const cudnnTensorStruct& y,
          const cudnnConvolutionStruct& s) {
  return x.c == w.c * s.groups && y.c == w.k && x.n == y.n && (x.h + 2 * s.pad_h - w.h) / s.stride + 1 == y.h &&
         (x.w + 2 * s.pad_w - w.w) / s.stride + 1 == y.w;
}

/// Lists algorithms. The first is nondeterministic and the second converts to fp16; agon must skip
/// both, or in fp16 the first.
template <class Performance, class Algorithm>
cudnnStatus_t offer(bool fitting, cudnnMathType_t math, int asked, int* count, Performance* found, Algorithm fast,
                    Algorithm deterministic) {
  if (!fitting) return CUDNN_STATUS_BAD_PARAM;
  if (asked < 4) return CUDNN_STATUS_NOT_SUPPORTED;
  const cudnnMathType_t own = math == CUDNN_FMA_MATH ? CUDNN_FMA_MATH : CUDNN_TENSOR_OP_MATH;
  found[0] = {fast, CUDNN_STATUS_SUCCESS, 1.f, 0, CUDNN_NON_DETERMINISTIC, own};
  found[1] = {deterministic, CUDNN_STATUS_SUCCESS, 2.f, 0, CUDNN_DETERMINISTIC, CUDNN_TENSOR_OP_MATH_ALLOW_CONVERSION};
  found[2] = {deterministic, CUDNN_STATUS_SUCCESS, 3.f, 0, CUDNN_DETERMINISTIC, own};
  found[3] = found[2];
  *count = cuda_emulation_control()->cudnn_has_second_choice ? 4 : 3;
  return CUDNN_STATUS_SUCCESS;
}

/// Queues operands[output] = alpha (the convolution of the other two) + beta operands[output]. They are x, w and y.
cudnnStatus_t enqueue(cudnnHandle_t handle, cudnnTensorStruct x, cudnnFilterStruct w, cudnnTensorStruct y,
                      cudnnConvolutionStruct s, std::array<const void*, 3> operands, int output, const void* alpha,
                      const void* beta, void* space, size_t bytes) {
  if (!space || bytes < workspace_of(x)) return CUDNN_STATUS_BAD_PARAM;
  for (const void* address : {operands[0], operands[1], operands[2], static_cast<const void*>(space)})
    if (reinterpret_cast<uintptr_t>(address) % 16 != 0) return CUDNN_STATUS_BAD_PARAM;
  ++cuda_emulation_control()->cudnn_calls;
  const float scale = *static_cast<const float*>(alpha) * cuda_emulation_control()->cudnn_factor,
              keep = *static_cast<const float*>(beta);
  const cudaError_t error = cuda_emulation::enqueue(handle->stream, [=] {
    std::memset(space, 0xff, bytes);
    const auto at = [&](int i) { return static_cast<float*>(const_cast<void*>(operands[i])); };
    const auto rounded = [&](int i, int64_t count) {  // zeros for the output
      std::vector<float> values(count);
      if (i != output) std::transform(at(i), at(i) + count, values.begin(), s);
      return values;
    };
    std::vector<float> xs = rounded(0, size(x)), ws = rounded(1, int64_t{w.k} * w.c * w.h * w.w),
                       ys = rounded(2, size(y));
    each_run(x, w, y, s, [&](int64_t i, int64_t j, int64_t k) {
      if (output == 0) axpy(ys[k], &ws[j], &xs[i], w.c);
      if (output == 1) axpy(ys[k], &xs[i], &ws[j], w.c);
      if (output == 2) ys[k] += dot(&xs[i], &ws[j], w.c);
    });
    const std::vector<float>& sums = output == 0 ? xs : output == 1 ? ws : ys;
    for (size_t i = 0; i < sums.size(); ++i) at(output)[i] = scale * sums[i] + (keep == 0 ? 0 : keep * at(output)[i]);
  });
  return error == cudaSuccess ? CUDNN_STATUS_SUCCESS : CUDNN_STATUS_BAD_PARAM;
}

}  // namespace

extern "C" {

size_t cudnnGetVersion() { return static_cast<size_t>(cuda_emulation_control()->cudnn_version); }
size_t cudnnGetCudartVersion() { return static_cast<size_t>(cuda_emulation_control()->cudnn_cuda_version); }
const char* cudnnGetErrorString(cudnnStatus_t status) {
  return status == CUDNN_STATUS_BAD_PARAM         ? "CUDNN_STATUS_BAD_PARAM"
         : status == CUDNN_STATUS_NOT_INITIALIZED ? "CUDNN_STATUS_NOT_INITIALIZED"
                                                  : "CUDNN_STATUS_NOT_SUPPORTED";
}

cudnnStatus_t cudnnCreate(cudnnHandle_t* handle) {
  if (cuda_emulation_control()->cudnn_version == 0) return CUDNN_STATUS_NOT_INITIALIZED;
  return *handle = new cudnnContext, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnDestroy(cudnnHandle_t handle) { return delete handle, CUDNN_STATUS_SUCCESS; }
cudnnStatus_t cudnnSetStream(cudnnHandle_t handle, cudaStream_t stream) {
  return handle->stream = stream, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnCreateTensorDescriptor(cudnnTensorDescriptor_t* tensor) {
  return *tensor = new cudnnTensorStruct, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnDestroyTensorDescriptor(cudnnTensorDescriptor_t tensor) {
  return delete tensor, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnSetTensor4dDescriptor(cudnnTensorDescriptor_t tensor, cudnnTensorFormat_t format, cudnnDataType_t,
                                         int n, int c, int h, int w) {
  *tensor = {n, c, h, w};
  if (!cuda_emulation_control()->cudnn_accepts_tensors) return CUDNN_STATUS_NOT_SUPPORTED;
  return format == CUDNN_TENSOR_NHWC ? CUDNN_STATUS_SUCCESS : CUDNN_STATUS_BAD_PARAM;
}
cudnnStatus_t cudnnCreateFilterDescriptor(cudnnFilterDescriptor_t* filter) {
  return *filter = new cudnnFilterStruct, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnDestroyFilterDescriptor(cudnnFilterDescriptor_t filter) {
  return delete filter, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnSetFilter4dDescriptor(cudnnFilterDescriptor_t filter, cudnnDataType_t, cudnnTensorFormat_t format,
                                         int k, int c, int h, int w) {
  *filter = {k, c, h, w};
  return format == CUDNN_TENSOR_NHWC ? CUDNN_STATUS_SUCCESS : CUDNN_STATUS_BAD_PARAM;
}
cudnnStatus_t cudnnCreateConvolutionDescriptor(cudnnConvolutionDescriptor_t* convolution) {
  return *convolution = new cudnnConvolutionStruct, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnDestroyConvolutionDescriptor(cudnnConvolutionDescriptor_t convolution) {
  return delete convolution, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnSetConvolution2dDescriptor(cudnnConvolutionDescriptor_t convolution, int pad_h, int pad_w,
                                              int stride_h, int, int, int, cudnnConvolutionMode_t mode,
                                              cudnnDataType_t) {
  convolution->pad_h = pad_h;
  convolution->pad_w = pad_w;
  convolution->stride = stride_h;
  return mode == CUDNN_CROSS_CORRELATION ? CUDNN_STATUS_SUCCESS : CUDNN_STATUS_BAD_PARAM;
}
cudnnStatus_t cudnnSetConvolutionGroupCount(cudnnConvolutionDescriptor_t convolution, int groups) {
  return convolution->groups = groups, CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnSetConvolutionMathType(cudnnConvolutionDescriptor_t convolution, cudnnMathType_t math) {
  convolution->math = math;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnGetConvolutionForwardAlgorithm_v7(cudnnHandle_t, cudnnTensorDescriptor_t x,
                                                     cudnnFilterDescriptor_t w, cudnnConvolutionDescriptor_t s,
                                                     cudnnTensorDescriptor_t y, int asked, int* count,
                                                     cudnnConvolutionFwdAlgoPerf_t* found) {
  return offer(fits(*x, *w, *y, *s), s->math, asked, count, found, CUDNN_CONVOLUTION_FWD_ALGO_IMPLICIT_GEMM,
               CUDNN_CONVOLUTION_FWD_ALGO_IMPLICIT_GEMM);
}
cudnnStatus_t cudnnGetConvolutionBackwardDataAlgorithm_v7(cudnnHandle_t, cudnnFilterDescriptor_t w,
                                                          cudnnTensorDescriptor_t dy, cudnnConvolutionDescriptor_t s,
                                                          cudnnTensorDescriptor_t dx, int asked, int* count,
                                                          cudnnConvolutionBwdDataAlgoPerf_t* found) {
  return offer(fits(*dx, *w, *dy, *s), s->math, asked, count, found, CUDNN_CONVOLUTION_BWD_DATA_ALGO_0,
               CUDNN_CONVOLUTION_BWD_DATA_ALGO_1);
}
cudnnStatus_t cudnnGetConvolutionBackwardFilterAlgorithm_v7(cudnnHandle_t, cudnnTensorDescriptor_t x,
                                                            cudnnTensorDescriptor_t dy, cudnnConvolutionDescriptor_t s,
                                                            cudnnFilterDescriptor_t dw, int asked, int* count,
                                                            cudnnConvolutionBwdFilterAlgoPerf_t* found) {
  return offer(fits(*x, *dw, *dy, *s), s->math, asked, count, found, CUDNN_CONVOLUTION_BWD_FILTER_ALGO_0,
               CUDNN_CONVOLUTION_BWD_FILTER_ALGO_1);
}

cudnnStatus_t cudnnGetConvolutionForwardWorkspaceSize(cudnnHandle_t, cudnnTensorDescriptor_t x, cudnnFilterDescriptor_t,
                                                      cudnnConvolutionDescriptor_t, cudnnTensorDescriptor_t,
                                                      cudnnConvolutionFwdAlgo_t, size_t* bytes) {
  return *bytes = workspace_of(*x), CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnGetConvolutionBackwardDataWorkspaceSize(cudnnHandle_t, cudnnFilterDescriptor_t,
                                                           cudnnTensorDescriptor_t, cudnnConvolutionDescriptor_t,
                                                           cudnnTensorDescriptor_t x, cudnnConvolutionBwdDataAlgo_t,
                                                           size_t* bytes) {
  return *bytes = workspace_of(*x), CUDNN_STATUS_SUCCESS;
}
cudnnStatus_t cudnnGetConvolutionBackwardFilterWorkspaceSize(cudnnHandle_t, cudnnTensorDescriptor_t x,
                                                             cudnnTensorDescriptor_t, cudnnConvolutionDescriptor_t,
                                                             cudnnFilterDescriptor_t, cudnnConvolutionBwdFilterAlgo_t,
                                                             size_t* bytes) {
  return *bytes = workspace_of(*x), CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnConvolutionForward(cudnnHandle_t handle, const void* alpha, cudnnTensorDescriptor_t x_shape,
                                      const void* x, cudnnFilterDescriptor_t w_shape, const void* w,
                                      cudnnConvolutionDescriptor_t s, cudnnConvolutionFwdAlgo_t, void* space,
                                      size_t bytes, const void* beta, cudnnTensorDescriptor_t y_shape, void* y) {
  return enqueue(handle, *x_shape, *w_shape, *y_shape, *s, {x, w, y}, 2, alpha, beta, space, bytes);
}
cudnnStatus_t cudnnConvolutionBackwardData(cudnnHandle_t handle, const void* alpha, cudnnFilterDescriptor_t w_shape,
                                           const void* w, cudnnTensorDescriptor_t dy_shape, const void* dy,
                                           cudnnConvolutionDescriptor_t s, cudnnConvolutionBwdDataAlgo_t algorithm,
                                           void* space, size_t bytes, const void* beta,
                                           cudnnTensorDescriptor_t dx_shape, void* dx) {
  if (algorithm != CUDNN_CONVOLUTION_BWD_DATA_ALGO_1) return CUDNN_STATUS_BAD_PARAM;
  return enqueue(handle, *dx_shape, *w_shape, *dy_shape, *s, {dx, w, dy}, 0, alpha, beta, space, bytes);
}
cudnnStatus_t cudnnConvolutionBackwardFilter(cudnnHandle_t handle, const void* alpha, cudnnTensorDescriptor_t x_shape,
                                             const void* x, cudnnTensorDescriptor_t dy_shape, const void* dy,
                                             cudnnConvolutionDescriptor_t s, cudnnConvolutionBwdFilterAlgo_t algorithm,
                                             void* space, size_t bytes, const void* beta,
                                             cudnnFilterDescriptor_t dw_shape, void* dw) {
  if (algorithm != CUDNN_CONVOLUTION_BWD_FILTER_ALGO_1) return CUDNN_STATUS_BAD_PARAM;
  return enqueue(handle, *x_shape, *dw_shape, *dy_shape, *s, {x, dw, dy}, 1, alpha, beta, space, bytes);
}

}  // extern "C"
