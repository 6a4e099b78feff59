// Emulates cuBLAS with loops over column-major matrices.
#include <algorithm>
#include <vector>

#include "control.h"
#include "cublas_v2.h"
#include "rounding.h"

struct cublasContext {
  cudaStream_t stream = nullptr;
};

namespace {

/// Reads elements (i, j) of op(A) as floats.
class Matrix {
 public:
  Matrix(const void* data, cublasComputeType_t compute, cublasOperation_t operation, int ld, int64_t offset)
      : data_(data), compute_(compute), transposed_(operation == CUBLAS_OP_T), ld_(ld), offset_(offset) {}
  float operator()(int64_t i, int64_t j) const {
    const int64_t at = offset_ + (transposed_ ? j + i * ld_ : i + j * ld_);
    const float value = static_cast<const float*>(data_)[at];
    if (compute_ == CUBLAS_COMPUTE_32F_FAST_16F) return cuda_emulation::as_fp16(value);
    if (compute_ == CUBLAS_COMPUTE_32F_FAST_16BF) return cuda_emulation::as_bf16(value);
    return compute_ == CUBLAS_COMPUTE_32F_FAST_TF32 ? cuda_emulation::as_tf32(value) : value;
  }

 private:
  const void* data_;
  cublasComputeType_t compute_;
  bool transposed_;
  int64_t ld_, offset_;
};

}  // namespace

extern "C" {

cublasStatus_t cublasCreate_v2(cublasHandle_t* handle) {
  *handle = new cublasContext;
  return CUBLAS_STATUS_SUCCESS;
}
cublasStatus_t cublasDestroy_v2(cublasHandle_t handle) {
  delete handle;
  return CUBLAS_STATUS_SUCCESS;
}
cublasStatus_t cublasSetStream_v2(cublasHandle_t handle, cudaStream_t stream) {
  handle->stream = stream;
  return CUBLAS_STATUS_SUCCESS;
}
cublasStatus_t cublasSetWorkspace_v2(cublasHandle_t, void*, size_t) { return CUBLAS_STATUS_SUCCESS; }
const char* cublasGetStatusString(cublasStatus_t status) {
  return status == CUBLAS_STATUS_SUCCESS ? "CUBLAS_STATUS_SUCCESS" : "CUBLAS_STATUS_INVALID_VALUE";
}

cublasStatus_t cublasGemmStridedBatchedEx(cublasHandle_t handle, cublasOperation_t transa, cublasOperation_t transb,
                                          int m, int n, int k, const void* alpha, const void* a, cudaDataType a_type,
                                          int lda, long long stride_a, const void* b, cudaDataType b_type, int ldb,
                                          long long stride_b, const void* beta, void* c, cudaDataType c_type, int ldc,
                                          long long stride_c, int batch, cublasComputeType_t compute,
                                          cublasGemmAlgo_t) {
  const bool fits = lda >= (transa == CUBLAS_OP_N ? m : k) && ldb >= (transb == CUBLAS_OP_N ? k : n) && ldc >= m;
  if (m < 0 || n < 0 || k < 0 || batch < 0 || !fits || a_type != CUDA_R_32F || b_type != CUDA_R_32F ||
      c_type != CUDA_R_32F)
    return CUBLAS_STATUS_INVALID_VALUE;
  const float scale = *static_cast<const float*>(alpha) * cuda_emulation_control()->blas_factor,
              keep = *static_cast<const float*>(beta);
  const cudaError_t error = cuda_emulation::enqueue(handle->stream, [=] {
    constexpr int64_t kBlock = 64;  // columns of op(A), which stay in the cache
    std::vector<float> left(m * std::min<int64_t>(kBlock, k)), sums;
    for (int64_t r = 0; r < batch; ++r) {
      const Matrix ma(a, compute, transa, lda, r * stride_a), mb(b, compute, transb, ldb, r * stride_b);
      sums.assign(int64_t{m} * n, 0.f);
      for (int64_t first = 0; first < k; first += kBlock) {
        const int64_t count = std::min(kBlock, k - first);
        for (int64_t l = 0; l < count; ++l)
          for (int64_t i = 0; i < m; ++i) left[l * m + i] = ma(i, first + l);
        for (int64_t j = 0; j < n; ++j)
          for (int64_t l = 0; l < count; ++l) {
            const float value = mb(first + l, j);
            const float* from = left.data() + l * m;
            float* column = sums.data() + j * m;
#pragma omp simd
            for (int i = 0; i < m; ++i) column[i] += from[i] * value;
          }
      }
      for (int64_t j = 0; j < n; ++j) {
        float* to = static_cast<float*>(c) + r * stride_c + j * ldc;
        for (int i = 0; i < m; ++i) to[i] = scale * sums[j * m + i] + (keep == 0.f ? 0.f : keep * to[i]);
      }
    }
  });
  return error == cudaSuccess ? CUBLAS_STATUS_SUCCESS : CUBLAS_STATUS_INVALID_VALUE;
}

}  // extern "C"
