// Batched GEMM with cuBLAS. cuBLAS is column-major, so a row-major C = A B is computed as C^T = B^T A^T.
#include "kernels/cuda/blas.h"

#include <algorithm>

#include "kernels/error.h"

namespace agon::cuda {

namespace {

/// Returns the type with which cuBLAS rounds fp32 operands, and accumulates in fp32.
cublasComputeType_t compute_type(Precision precision, int compute_capability) {
  constexpr int kAmpere = 80;
  if (precision == Precision::kTf32) return CUBLAS_COMPUTE_32F_FAST_TF32;
  if (precision == Precision::kFp16) return CUBLAS_COMPUTE_32F_FAST_16F;
  return precision == Precision::kBf16 && compute_capability >= kAmpere ? CUBLAS_COMPUTE_32F_FAST_16BF
                                                                        : CUBLAS_COMPUTE_32F;
}

}  // namespace

void blas_gemm(Context& context, const ops::Gemm& p) {
  if (p.replicas == 0 || p.m == 0 || p.n == 0) return;
  for (const int64_t size : {p.m, p.n, p.k})
    if (size > INT32_MAX)
      fail(ErrorCode::kRun, "a matrix has {} rows or columns, expected at most {}", size, INT32_MAX);
  const float one = 1.f, beta = p.accumulate ? 1.f : 0.f;
  const cublasComputeType_t compute = compute_type(p.precision, context.compute_capability());
  constexpr int64_t kMaxBatch = 1 << 15;
  // cuBLAS is column-major, so this call computes C^T = B^T A^T: b comes before a, and n before m.
  for (int64_t first = 0; first < p.replicas; first += kMaxBatch)
    check(cublasGemmStridedBatchedEx(
              context.blas(), p.transpose_b ? CUBLAS_OP_T : CUBLAS_OP_N, p.transpose_a ? CUBLAS_OP_T : CUBLAS_OP_N,
              static_cast<int>(p.n), static_cast<int>(p.m), static_cast<int>(p.k), &one, p.b.at(first), CUDA_R_32F,
              static_cast<int>(p.transpose_b ? p.k : p.n), p.b.stride, p.a.at(first), CUDA_R_32F,
              static_cast<int>(p.transpose_a ? p.m : p.k), p.a.stride, &beta, p.c.at(first), CUDA_R_32F,
              static_cast<int>(p.n), p.c.stride, static_cast<int>(std::min(kMaxBatch, p.replicas - first)), compute,
              CUBLAS_GEMM_DEFAULT),
          "computing a GEMM");
}

}  // namespace agon::cuda
