#pragma once

// Skinny GEMM: kernels for dense layers with small batches that use the weights in place.

#include <cstdint>

#include "kernels/cpu/optimizers.h"
#include "kernels/cpu/packed_weights.h"

namespace agon::cpu {

/// Holds the arguments of c (+)= op(a) op(b) on row-major matrices, as sgemm takes them.
struct GemmArgs {
  int64_t m;                        ///< rows of c
  int64_t n;                        ///< columns of c
  int64_t k;                        ///< length of the reduction
  bool transpose_a;                 ///< op(a) = a^T
  bool transpose_b;                 ///< op(b) = b^T
  bool accumulate;                  ///< adds to c instead of overwriting it
  const float* a;                   ///< [m, k], or [k, m] if transpose_a
  const float* b;                   ///< [k, n], or [n, k] if transpose_b
  float* c;                         ///< [m, n] output
  int64_t lda;                      ///< elements between stored rows of a
  int64_t ldb;                      ///< elements between stored rows of b
  int64_t ldc;                      ///< elements between rows of c
  PackedWeights* packed = nullptr;  ///< if set, b is constant, and blocked_gemm() keeps its copy there
};

/// Returns true if skinny_gemm() beats a general GEMM for this shape on this processor. It covers a dense layer's
/// forward pass (no transpose), input gradient (b transposed) and weight gradient (a transposed).
bool is_skinny(const ops::Gemm& operation);
/// Computes one chunk of a GEMM that is_skinny() accepts. The result is bitwise identical for any partition, because
/// the whole shape selects the kernel, and each kernel sums an element in an order that depends only on k.
void skinny_gemm(const ops::Gemm& whole, const GemmArgs& piece);

/// Computes a weight gradient a few rows at a time and applies the optimizer step while they are in cache; c is not
/// written. The block starts at weight `first`. Requires fp32, whole rows (n = ldc) and a shape that is_skinny()
/// accepts.
void skinny_gemm_step(const GemmArgs& gemm, int64_t first, const Stepper& stepper);

}  // namespace agon::cpu
