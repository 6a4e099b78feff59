#include "kernels/cpu/gemm/lanes_gemm.h"

#include <algorithm>

#include "kernels/cpu/gemm/prefetcher.h"
#include "kernels/cpu/stream.h"

#if AGON_TILES == 512

namespace agon::cpu {
namespace {

constexpr int kTileHeight = 6;                                // rows of b
constexpr int kStripWidth = kTileAccumulators / kTileHeight;  // vectors of samples
constexpr int kSteps = 4;                                     // of the reduction for each prefetch
constexpr int64_t kBlockHeight = 48, kBlockDepth = 512;       // of b

/// Locates a part of a row-major matrix.
template <class T>
struct Submatrix {
  T* first;
  int64_t ld;
};

/// Computes sums [M, N kVector] (+)= weights [M, depth] times samples [depth, N kVector].
template <int M, int N>
[[gnu::noinline]] void lanes_tile(Submatrix<const float> weights, const float* samples, int64_t depth,
                                  Submatrix<float> sums, bool accumulate, Prefetcher& ahead) {
  Vector sum[M][N];
  float* to[M];
  const float* from[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    to[i] = sums.first + i * sums.ld;
    from[i] = weights.first + i * weights.ld;
  }
  start(sum, to, accumulate, lanes(kVector));
  const auto step = [&](int64_t t) __attribute__((always_inline)) {
    Vector row[N];
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) row[j] = load(samples + (t * N + j) * kVector);
    add_outer_in_place(sum, row, [&](int i) { return splat(from[i][t]); });
  };
  Prefetcher local = ahead;  // stays in registers
  for (; depth >= kSteps; depth -= kSteps, samples += kSteps * N * kVector) {
    local.advance();
    AGON_UNROLL for (unsigned t = 0; t < kSteps; ++t) step(t);
    AGON_UNROLL for (unsigned i = 0; i < M; ++i) from[i] = opaque(from[i] + kSteps);
  }
  ahead = local;
  for (int64_t t = 0; t < depth; ++t) step(t);
  store(sum, to, lanes(kVector));
}

/// Transposes a into strips [k, up to kStripWidth vectors], in which the lanes beyond the batch are zero.
const float* pack_samples(const GemmArgs& p, int64_t vectors) {
  float* const strips = scratch(kScratchC, p.k * vectors * kVector);
  each_part(vectors, kStripWidth, [&](int64_t begin, int64_t end) {
    const int64_t first = begin * kVector, width = (end - begin) * kVector, count = std::min(width, p.m - first);
    if (count < width) std::fill_n(strips + first * p.k, width * p.k, 0.f);
    transpose<float>(p.a + first * p.lda, count, p.k, p.lda, strips + first * p.k, width);
  });
  return strips;
}

}  // namespace

bool fills_lanes(const ops::Gemm& op) {
  constexpr int64_t kSmallBatch = 64, kMaxBatch = 256, kMinDepth = 64;
  if (op.precision != Precision::kFp32 || op.transpose_a || !op.transpose_b || op.accumulate) return false;
  const bool wastes_few_lanes = op.m > kVector && 5 * op.m >= 4 * parts(op.m, kVector) * kVector;
  // A larger batch must stay in the L2 cache, and be cheaper to transpose than the weights.
  const bool beats_packing = op.m <= std::min(kMaxBatch, op.n) && op.m * op.k <= 2 * kCacheFloats &&
                             op.b_lifetime != WeightLifetime::kConstant;
  return wastes_few_lanes && op.k >= kMinDepth && (op.m <= kSmallBatch || beats_packing);
}

void lanes_gemm(const GemmArgs& p) {
  const int64_t vectors = parts(p.m, kVector), width = vectors * kVector;
  const float* const samples = pack_samples(p, vectors);
  float* const sums = scratch(kScratchD, kBlockHeight * width);  // rows of c^T
  for (int64_t row = 0; row < p.n; row += kBlockHeight) {
    const float* const block = p.b + row * p.ldb;
    const int64_t height = std::min(kBlockHeight, p.n - row);
    const int64_t calls = std::max<int64_t>(1, parts(vectors, kStripWidth) * parts(height, kTileHeight) * p.k / kSteps);
    Prefetcher next(block + height * p.ldb, std::min(kBlockHeight, p.n - row - height), p.k, p.ldb, calls);
    const auto multiply_strip = [&]<int N>(int64_t vector, int64_t t, int64_t depth) {
      each_part(height, kTileHeight, [&](int64_t i, int64_t end) {
        with_width<kTileHeight>(end - i, [&]<int M>() {
          lanes_tile<M, N>({block + i * p.ldb + t, p.ldb}, samples + (vector * p.k + t * N) * kVector, depth,
                           {sums + i * width + vector * kVector, width}, t > 0, next);
        });
      });
    };
    each_part(p.k, kBlockDepth, [&](int64_t t, int64_t t_end) {
      each_part(vectors, kStripWidth, [&](int64_t begin, int64_t end) {
        with_width<kStripWidth>(end - begin, [&]<int N>() { multiply_strip.operator()<N>(begin, t, t_end - t); });
      });
    });
    transpose<float>(sums, height, p.m, width, p.c + row, p.ldc);
  }
}

}  // namespace agon::cpu

#else
bool agon::cpu::fills_lanes(const ops::Gemm&) { return false; }
void agon::cpu::lanes_gemm(const GemmArgs&) {}
#endif
