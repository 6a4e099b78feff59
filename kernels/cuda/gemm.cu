// GEMM of dense layers: the autotuner chooses between cuBLAS and agon's tiled kernel.
#include "kernels/cuda/blas.h"
#include "kernels/cuda/tile_gemm.cuh"

#include <cuda_bf16.h>

#include <bit>
#include <string>

namespace agon::cuda {
namespace {

/// Describes a dense GEMM as a Problem of tile_gemm.cuh.
template <bool kTransposeA, bool kTransposeB>
struct DenseGemm {
  ops::Gemm op;

  struct Matrix {
    static constexpr bool kRowsOfADense = kTransposeA, kColsOfBDense = !kTransposeB;
    int64_t m, n, k;
    const float *pa, *pb;
    float* c;
    bool accumulate;
    ReplicaEpilogue epilogue;

    AGON_DEVICE_INLINE int64_t rows() const { return m; }
    AGON_DEVICE_INLINE int64_t cols() const { return n; }
    AGON_DEVICE_INLINE int64_t depth() const { return k; }
    AGON_DEVICE_INLINE int64_t a_line(int64_t i) const { return kTransposeA ? i : i * k; }
    AGON_DEVICE_INLINE int64_t a_depth(int64_t l) const { return kTransposeA ? l * m : l; }
    AGON_DEVICE_INLINE float a(int64_t line, int64_t depth) const { return pa[line + depth]; }
    AGON_DEVICE_INLINE int64_t b_line(int64_t j) const { return kTransposeB ? j * k : j; }
    AGON_DEVICE_INLINE int64_t b_depth(int64_t l) const { return kTransposeB ? l : l * n; }
    AGON_DEVICE_INLINE float b(int64_t line, int64_t depth) const { return pb[line + depth]; }
    AGON_DEVICE_INLINE void store(int64_t i, int64_t j, float value) const {
      float& to = c[i * n + j];
      to = epilogue(accumulate ? to + value : value, j);
    }
  };
  AGON_DEVICE_INLINE Matrix at(int64_t r) const {
    return {op.m, op.n, op.k, op.a.at(r), op.b.at(r), op.c.at(r), op.accumulate, ReplicaEpilogue(op.epilogue, r)};
  }
};

void gemm_tiles(Context& context, const ops::Gemm& op) {
  const GemmSize size{op.replicas, op.m, op.n, op.k};
  const bool round = op.precision == Precision::kBf16;
  if (op.transpose_a && op.transpose_b) return run_tiles(context, size, round, DenseGemm<true, true>{op});
  if (op.transpose_a) return run_tiles(context, size, round, DenseGemm<true, false>{op});
  if (op.transpose_b) return run_tiles(context, size, round, DenseGemm<false, true>{op});
  run_tiles(context, size, round, DenseGemm<false, false>{op});
}

void gemm_cublas(Context& context, const ops::Gemm& op) {
  const int64_t a_count = op.m * op.k, b_count = op.k * op.n;
  constexpr int64_t kMaxRounded = int64_t{1} << 28;  // elements converted to bf16 at a time
  if (const int64_t max_replicas = kMaxRounded / (a_count + b_count) + 1;
      op.precision == Precision::kBf16 && op.replicas > max_replicas) {
    for (int64_t first = 0; first < op.replicas; first += max_replicas) {
      ops::Gemm part = op;
      part.replicas = op.replicas - first < max_replicas ? op.replicas - first : max_replicas;
      part.a.data = op.a.at(first);
      part.b.data = op.b.at(first);
      part.c.data = op.c.at(first);
      gemm_cublas(context, part);
    }
    return;
  }
  BlasGemm gemm{op.replicas, op.m,        op.n,        op.k, op.transpose_a, op.transpose_b, op.a.data,
                op.b.data,   op.a.stride, op.b.stride, op.c, op.accumulate,  op.precision};
  if (op.precision == Precision::kBf16) {
    auto* rounded = context.scratch_of<__nv_bfloat16>(op.replicas * (a_count + b_count) + 128);
    __nv_bfloat16* const second = rounded + ceil_div(op.replicas * a_count, 128) * 128;
    to_bfloat16(context, op.replicas, a_count, op.a, rounded);
    to_bfloat16(context, op.replicas, b_count, op.b, second);
    gemm.a = rounded;
    gemm.stride_a = a_count;
    gemm.b = second;
    gemm.stride_b = b_count;
  }
  blas_gemm(context, gemm);
}

struct Round {
  StridedPtr<const float> from;
  __nv_bfloat16* to;
  int64_t count;
  __device__ void operator()(int64_t r, uint32_t i) const { to[r * count + i] = __float2bfloat16_rn(from.at(r)[i]); }
};

std::string shape_of(const ops::Gemm& op) {
  const char* const precisions[] = {"fp32", "tf32", "bf16"};
  return "gemm R" + std::to_string(op.replicas) + " " + std::to_string(op.m) + "x" + std::to_string(op.n) + "x" +
         std::to_string(op.k) + (op.transpose_a ? " t" : " n") + (op.transpose_b ? "t " : "n ") +
         precisions[static_cast<int>(op.precision)] + (op.accumulate ? " added" : "");
}

}  // namespace

void to_bfloat16(Context& context, int64_t replicas, int64_t count, const StridedPtr<const float>& from, void* to) {
  launch_each_index(context, replicas, count, Round{from, static_cast<__nv_bfloat16*>(to), count});
}

void launch(Context& context, const ops::Gemm& op) {
  const bool may_autotune = !context.capturing && !op.accumulate;  // timing would accumulate repeatedly
  context.autotuner().run(shape_of(op),
                          {{"cublas",
                            [&] {
                              gemm_cublas(context, op);
                              launch(context, ops::BiasActivation{op.replicas, op.m, op.n, op.c, op.epilogue});
                            }},
                           {"tiles", [&] { gemm_tiles(context, op); }}},
                          context, may_autotune);
}

}  // namespace agon::cuda
