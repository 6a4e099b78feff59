#pragma once

// Batched GEMM with cuBLAS.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Holds the arguments of c (+)= op(a) op(b) for a batch of row-major matrices on the device (see ops::Gemm).
struct BlasGemm {
  int64_t batch;        ///< number of matrices
  int64_t m;            ///< rows of c
  int64_t n;            ///< columns of c
  int64_t k;            ///< length of the reduction
  bool transpose_a;     ///< op(a) = a^T
  bool transpose_b;     ///< op(b) = b^T
  const void* a;        ///< [batch, m, k] or transposed; bfloat16 with Precision::kBf16, else float
  const void* b;        ///< [batch, k, n] or transposed; same type as a
  int64_t stride_a;     ///< elements between matrices of a
  int64_t stride_b;     ///< elements between matrices of b
  StridedPtr<float> c;  ///< [batch, m, n] output
  bool accumulate;      ///< adds to c instead of overwriting it
  Precision precision;  ///< of the multiplications; accumulation is fp32
};

/// Queues a strided batched cuBLAS GEMM. Throws Error(kRun) if a size exceeds 32 bits or cuBLAS fails.
void blas_gemm(Context& context, const BlasGemm& gemm);

/// Queues the conversion of from [R, count] to contiguous bfloat16 to [R, count], rounding to nearest even.
void to_bfloat16(Context& context, int64_t replicas, int64_t count, const StridedPtr<const float>& from, void* to);

}  // namespace agon::cuda
