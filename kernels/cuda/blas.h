#pragma once

// Batched GEMM with cuBLAS.

#include "kernels/cuda/runtime/context.h"

namespace agon::cuda {

/// Queues a strided batched cuBLAS GEMM, without the epilogue. Throws Error(kRun) if a size exceeds 32 bits or cuBLAS
/// fails.
void blas_gemm(Context& context, const ops::Gemm& gemm);

}  // namespace agon::cuda
