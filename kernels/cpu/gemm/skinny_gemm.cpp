// Skinny GEMM for dense layers with small batches. It reads the weights, or writes their gradient, once and in place. A
// general GEMM packs its operands first, which costs about as much as multiplying ten rows.
#include "kernels/cpu/gemm/skinny_gemm.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <utility>

#include "kernels/cpu/conv/conv_shape.h"
#include "kernels/cpu/conv/panels.h"
#include "kernels/cpu/conv/tile_conv.h"
#include "kernels/cpu/gemm/amx.h"
#include "kernels/cpu/gemm/prefetcher.h"
#include "kernels/cpu/slots.h"
#include "kernels/cpu/stream.h"

namespace agon::cpu {

#if AGON_TILES
namespace {

constexpr int kTileRows = 6;
constexpr int kTileWidth = kTileAccumulators / kTileRows;  // in vectors; one cache line with AVX2
constexpr int64_t kBlockRows = 2 * kTileRows;              // rows of the weight gradient per block

/// Calls tile.operator()<M>(i) for rows i .. i + M - 1, in tiles of nearly equal height.
template <class Tile>
void each_tile(int64_t rows, const Tile& tile) {
  each_part(rows, kTileRows, [&](int64_t begin, int64_t end) {
    with_width<kTileRows>(end - begin, [&]<int M>() { tile.template operator()<M>(begin); });
  });
}

/// Calls strip.operator()<N>(j, mask of the last vector) for columns j .. j + N kVector - 1 of a matrix.
template <class Strip>
void each_strip(int64_t columns, const Strip& strip) {
  const int64_t total_vectors = (columns + kVector - 1) / kVector;
  for (int64_t begin = 0; begin < total_vectors; begin += kTileWidth) {
    const int64_t vectors = std::min<int64_t>(kTileWidth, total_vectors - begin);
    with_width<kTileWidth>(
        vectors, [&]<int N>() { strip.template operator()<N>(begin * kVector, last_lanes(columns, begin, N)); });
  }
}

/// Computes to[i][c] (+)= sum over t < count of a[t][i] * panel[t][c], with a [count, kBlockRows] and panel
/// [count, N kVector]. Calls background.advance() for each t, so that memory-bound work overlaps with the FMAs.
template <int M, int N, class Background>
void panel_tile(const float* a, const float* panel, int64_t count, float* to, int64_t ld, bool accumulate, Lanes last,
                Background& background) {
  Vector sum[M][N];
  float* row[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) row[i] = to + i * ld;
  start(sum, row, accumulate, last);
  Background local = background;  // a local copy stays in registers
  for (int64_t t = 0; t < count; ++t, panel += N * kVector) {
    local.advance();
    add_outer<float>(sum, panel, [&](int i) { return splat(a[t * kBlockRows + i]); });
  }
  background = local;
  store(sum, row, last);
}

struct NoBackground {
  void advance() {}
};

/// Points to a strip of b's columns, with rows `step` floats apart.
struct Strip {
  const float* rows;
  int64_t step;
};

/// Computes to[i][c] (+)= sum over t < count of a[t][i] * strip[t][c], and prefetches one cache line of `ahead` per
/// row. With kCopies, also packs the strip into `copy`.
template <int M, int N, bool kCopies>
void strip_tile(const float* a, int64_t count, Strip strip, float* copy, float* to, int64_t ld, bool accumulate,
                Lanes last, Strip ahead) {
  Vector sum[M][N];
  float* row[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) row[i] = to + i * ld;
  start(sum, row, accumulate, last);
  for (int64_t t = 0; t < count; ++t, a += M, strip.rows += strip.step, ahead.rows += ahead.step) {
    __builtin_prefetch(ahead.rows);
    Vector b[N];
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) b[j] = load_to_register(strip.rows + j * kVector);
    if constexpr (kCopies) {
      AGON_UNROLL for (unsigned j = 0; j < N; ++j, copy += kVector) store(copy, b[j]);
    }
    add_outer<float>(sum, b, [&](int i) { return splat(a[i]); });
  }
  store(sum, row, last);
}

/// Computes the forward pass c = a b. The rows of b are processed in blocks, and each block in strips of columns, which
/// are multiplied by all tiles of a. The first tile also packs the strip for the other tiles, because b's rows are
/// often a power of two apart and would conflict in the L1 cache.
void forward(const GemmArgs& p) {
  float* const packed = scratch(kScratchC, p.m * p.k);  // tiles of a, [k, M] each
  each_tile(p.m, [&]<int M>(int64_t i) {
    for (int64_t t = 0; t < p.k; ++t)
      for (int l = 0; l < M; ++l) packed[i * p.k + t * M + l] = p.a[(i + l) * p.lda + t];
  });
  // If two blocks of whole rows fit in the L2 cache, the next block is prefetched in memory order. For long or partial
  // rows, and for larger batches, the next strip is prefetched instead.
  constexpr int64_t kMinDepth = 32, kMaxDepth = 256, kFew = 32;
  const int64_t fitting = kCacheFloats / 2 / p.n;
  const bool prefetches_blocks = p.n == p.ldb && p.m <= kFew && fitting >= kMinDepth;
  float* const copy = scratch(kScratchD, kMaxDepth * kTileWidth * kVector);
  each_part(p.k, prefetches_blocks ? std::min(fitting, kMaxDepth) : kMaxDepth, [&](int64_t begin, int64_t end) {
    const int64_t depth = end - begin;
    const float *block = p.b + begin * p.ldb, *next = p.b + end * p.ldb;
    each_strip(p.n, [&]<int N>(int64_t j, Lanes last) {
      constexpr int64_t kWidth = N * kVector;
      const Strip ahead = prefetches_blocks ? Strip{next + j * depth, kLine} : Strip{block + j + kWidth, p.ldb};
      const bool is_partial = j + kWidth > p.n;  // full vectors would read past the last row
      if (is_partial) pack_panel<float>(block, depth, p.n, p.ldb, j, N, copy);
      each_tile(p.m, [&]<int M>(int64_t i) {
        const float* const a = packed + i * p.k + begin * M;
        float* const to = p.c + i * p.ldc + j;
        const bool accumulate = p.accumulate || begin > 0;
        if (i == 0 && !is_partial)
          strip_tile<M, N, true>(a, depth, {block + j, p.ldb}, copy, to, p.ldc, accumulate, last, ahead);
        else
          strip_tile<M, N, false>(a, depth, {copy, kWidth}, nullptr, to, p.ldc, accumulate, last, ahead);
      });
    });
  });
}

/// Computes the forward pass c = a b for a batch of one tile, which memory limits. It reads a few rows of b at a time,
/// from end to end, while c stays in the cache.
template <int M>
void forward_by_rows(const GemmArgs& p) {
  constexpr int kDepth = 8, kVectors = M <= 2 ? 4 : kTileWidth;
  for (int64_t begin = 0; begin < p.k; begin += kDepth) {
    const int64_t depth = std::min<int64_t>(kDepth, p.k - begin);
    const auto add_rows = [&]<int N>(int64_t j, Lanes last) __attribute__((always_inline)) {
      Vector sum[M][N];
      float* row[M];
      AGON_UNROLL for (unsigned i = 0; i < M; ++i) row[i] = p.c + i * p.ldc + j;
      start(sum, row, p.accumulate || begin > 0, last);
      const float *a = p.a + begin, *b = p.b + begin * p.ldb + j;
      for (int64_t t = 0; t < depth; ++t, b += p.ldb) {
        Vector weights[N];
        AGON_UNROLL for (unsigned v = 0; v < N; ++v) {
          weights[v] = v + 1 < N ? load(b + v * kVector) : load(last, b + v * kVector);
        }
        add_outer<float>(sum, weights, [&](int i) { return splat(a[i * p.lda + t]); });
      }
      store(sum, row, last);
    };
    int64_t j = 0;
    for (; j + kVectors * kVector <= p.n; j += kVectors * kVector)
      add_rows.template operator()<kVectors>(j, lanes(kVector));
    for (; j < p.n; j += kVector) add_rows.template operator()<1>(j, lanes(p.n - j));
  }
}

/// Computes the weight gradient a^T b as sums of outer products, one block of rows at a time.
class OuterProducts {
 public:
  explicit OuterProducts(const GemmArgs& p)
      : p_(p),
        strips_(scratch(kScratchC, p.k * (p.n + kTileWidth * kVector))),
        factors_(scratch(kScratchD, p.k * kBlockRows)) {
    each_strip(p.n, [&]<int N>(int64_t j, Lanes) { pack_panel<float>(p.b, p.k, p.n, p.ldb, j, N, strips_ + j * p.k); });
  }

  /// Returns the height of the block that begins with row `first`.
  int64_t rows(int64_t first) const { return std::min(kBlockRows, p_.m - first); }
  /// Returns how often sum() calls background.advance().
  int64_t calls(int64_t first) const {
    return p_.k * parts(p_.n, kTileWidth * kVector) * parts(rows(first), kTileRows);
  }

  /// Writes the block that begins with row `first` to `to`, with leading dimension ldc.
  template <class Background>
  void sum(int64_t first, float* to, Background& background) const {
    const int64_t height = rows(first);
    // Copy this block's columns of a to `factors_`, and then multiply them by each packed strip of b.
    for (int64_t i = 0; i < height; i += kVector) {
      const Lanes some = lanes(height - i);
      for (int64_t t = 0; t < p_.k; ++t)
        store(factors_ + t * kBlockRows + i, some, load(some, p_.a + t * p_.lda + first + i));
    }
    each_strip(p_.n, [&]<int N>(int64_t j, Lanes last) {
      each_tile(height, [&]<int M>(int64_t i) {
        panel_tile<M, N>(factors_ + i, strips_ + j * p_.k, p_.k, to + i * p_.ldc + j, p_.ldc, p_.accumulate, last,
                         background);
      });
    });
  }

 private:
  const GemmArgs& p_;
  float* strips_;   // packed strips of b, [k, N kVector] each
  float* factors_;  // a block of a^T, [k, kBlockRows]
};

/// Computes the weight gradient c = a^T b.
void weight_grad(const GemmArgs& p) {
  const OuterProducts products(p);
  for (int64_t first = 0; first < p.m; first += kBlockRows) {
    float* const block = p.c + first * p.ldc;
    Prefetcher next(block + kBlockRows * p.ldc, products.rows(first + kBlockRows), p.n, p.ldc, products.calls(first));
    products.sum(first, block, next);
  }
}

/// Loads the first `count` elements as a vector of words, padded with zeros.
template <class T>
Vector load_some_words(const float* from, int64_t count) {
  const Vector low = load(lanes(count), from);
#if defined(__AVX512BF16__)
  if constexpr (kPerWord<T> == 2) {
    const Vector high = load(lanes(std::max<int64_t>(0, count - kVector)), from + kVector);
    return reinterpret_cast<__m512>(_mm512_cvtne2ps_pbh(high, low));
  }
#endif
  return low;
}

/// Returns the horizontal sums of N <= 4 vectors.
template <int N>
Four sums_of(const Vector (&v)[N]) {
  Four part[4] = {};
  AGON_UNROLL for (unsigned j = 0; j < N; ++j) part[j] = reduce_to_four(v[j]);
  return horizontal_sums(part[0], part[1], part[2], part[3]);
}

/// Computes the dot products of M packed, zero-padded rows of a with N rows of b of length k. Prefetches the rows that
/// lie `ahead` floats further on.
template <class T, int M, int N>
void dot_tile(const float* a, const float* const (&b)[N], int64_t k, int64_t ahead, Four (&result)[M]) {
  constexpr int64_t kStep = kVector * kPerWord<T>;
  Vector sum[M][N];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) AGON_UNROLL for (unsigned j = 0; j < N; ++j) sum[i][j] = zero();
  const auto add = [&](int64_t at, auto load) {
    Vector factor[N];
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
      AGON_UNROLL for (int64_t e = 0; e < kStep; e += kLine) __builtin_prefetch(b[j] + ahead + at + e);
      factor[j] = load(b[j] + at);
    }
    AGON_UNROLL for (unsigned i = 0; i < M; ++i, a += kVector) {
      const Vector row = load_to_register(a);
      AGON_UNROLL for (unsigned j = 0; j < N; ++j) sum[i][j] = multiply_add<T>(sum[i][j], row, factor[j]);
    }
  };
  int64_t at = 0;
  for (; at + kStep <= k; at += kStep) add(at, [](const float* from) { return load_words<T>(from); });
  if (at < k) add(at, [&](const float* from) { return load_some_words<T>(from, k - at); });
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) result[i] = sums_of(sum[i]);
}

/// Computes the input gradient c = a b^T as dot products of rows.
template <class T>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over tiles
void input_grad(const GemmArgs& p) {
  constexpr int64_t kStep = kVector * kPerWord<T>, kMaxDepth = 512;
  const int64_t vectors = (p.k + kStep - 1) / kStep;
  float* const packed = scratch(kScratchC, p.m * vectors * kVector);  // tiles of a, [vectors, M, kVector] words each
  each_tile(p.m, [&]<int M>(int64_t i) {
    float* to = packed + i * vectors * kVector;
    for (int64_t at = 0; at < p.k; at += kStep)
      for (int l = 0; l < M; ++l, to += kVector) store(to, load_some_words<T>(p.a + (i + l) * p.lda + at, p.k - at));
  });
  // Long rows are processed in parts: a tile of a stays in the L1 cache while a block of b streams from the L2 cache
  // and the next block is prefetched.
  // NOLINTNEXTLINE(readability-function-cognitive-complexity): a tuned loop nest over tiles
  each_part(vectors, kMaxDepth / kStep, [&](int64_t first, int64_t end) {
    const int64_t at = first * kStep, depth = std::min(end * kStep, p.k) - at;
    const int64_t max = std::max<int64_t>(1, kCacheFloats / 2 / depth / kTileWidth) * kTileWidth;
    const bool accumulate = p.accumulate || first > 0;
    for (int64_t begin = 0; begin < p.n; begin += max)
      each_tile(p.m, [&]<int M>(int64_t i) {
        for (int64_t j = begin, turn = 0; j < std::min(begin + max, p.n); j += kTileWidth) {
          const int64_t columns = std::min<int64_t>(kTileWidth, p.n - j);
          const float* rows[kTileWidth];
          for (int64_t l = 0; l < kTileWidth; ++l) rows[l] = p.b + (j + std::min(l, columns - 1)) * p.ldb + at;
          Four result[M];
          // The tiles of a take turns to prefetch rows of the next block of b. When it is not its turn, a tile
          // prefetches the rows that it reads next.
          const int64_t ahead = turn >= i && turn < i + M ? max : kTileWidth;
          if (turn += kTileRows; turn >= p.m) turn = 0;
          dot_tile<T>(packed + (i * vectors + first * M) * kVector, rows, depth, ahead * p.ldb, result);
          AGON_UNROLL for (unsigned l = 0; l < M; ++l) {
            float* const to = p.c + (i + l) * p.ldc + j;
            Four sums = result[l];
            if (columns == 4) {
              if (accumulate) sums += Four{to[0], to[1], to[2], to[3]};
              std::memcpy(to, &sums, sizeof sums);
              continue;
            }
            for (int64_t e = 0; e < columns; ++e) to[e] = accumulate ? to[e] + sums[e] : sums[e];
          }
        }
      });
  });
}

/// Computes to[i] (+)= the dot product of `vector` [k] with row i of a matrix [rows, k]. Reads four whole rows at a
/// time.
void matrix_times_vector(const float* matrix, int64_t ld, int64_t rows, int64_t k, const float* vector, float* to,
                         bool accumulate) {
  for (int64_t first = 0; first < rows; first += 4) {
    const int64_t count = std::min<int64_t>(4, rows - first);
    const float* row[4];
    Vector even[4], odd[4];  // two sums hide the latency of the FMAs
    AGON_UNROLL for (unsigned i = 0; i < 4; ++i) {
      row[i] = matrix + (first + std::min<int64_t>(i, count - 1)) * ld;
      even[i] = odd[i] = zero();
    }
    const auto add = [&](Vector(&sums)[4], int64_t at, Lanes some) __attribute__((always_inline)) {
      const Vector factor = load(some, vector + at);
      AGON_UNROLL for (unsigned i = 0; i < 4; ++i) sums[i] = fmadd(load(some, row[i] + at), factor, sums[i]);
    };
    int64_t at = 0;
    for (; at + 2 * kVector <= k; at += 2 * kVector) {
      add(even, at, lanes(kVector));
      add(odd, at + kVector, lanes(kVector));
    }
    for (; at < k; at += kVector) add(even, at, lanes(k - at));
    AGON_UNROLL for (unsigned i = 0; i < 4; ++i) even[i] = plus(even[i], odd[i]);
    const Four sums = sums_of(even);
    for (int64_t i = 0; i < count; ++i) to[first + i] = accumulate ? to[first + i] + sums[i] : sums[i];
  }
}

/// Computes c = a b or a^T b where c is a single column, which would fill only one lane of a vector.
void single_column(const GemmArgs& p) {
  if (!p.transpose_a) return matrix_times_vector(p.a, p.lda, p.m, p.k, p.b, p.c, p.accumulate);
  forward_by_rows<1>({1, p.m, p.k, false, false, p.accumulate, p.b, p.a, p.c, p.k, p.lda, p.m});  // c^T = b^T a
}

/// Computes the input gradient c = a b^T for k = 1, as the forward pass of one sample at a time.
void outer_product(const GemmArgs& p) {
  for (int64_t i = 0; i < p.m; ++i)
    forward_by_rows<1>({1, p.n, 1, false, false, p.accumulate, p.a + i * p.lda, p.b, p.c + i * p.ldc, 1, p.n, p.ldc});
}

/// Computes any of the three passes in bf16 on AMX tiles, as a convolution of one-pixel images.
void gemm_as_convolution(const GemmArgs& p) {
  using Direction = ops::Convolution::Direction;
  // The images are 1 x 1 pixels, and the kernel is 1 x 1 with stride 1 and no padding.
  const auto shape = [](Direction direction, int64_t batch, int64_t in, int64_t out) {
    return ConvShape{direction, batch, 1, 1, in, 1, 1, out, 1, 1, 0, Precision::kBf16};
  };
  const auto run = [](const ConvShape& s, const float* x, const float* w, const float* y) {
    tile_convolution(s, all_columns(s), const_cast<float*>(x), const_cast<float*>(w), const_cast<float*>(y));
  };
  if (p.transpose_a)
    run(shape(Direction::kWeightGrad, p.k, p.m, p.n), p.a, p.c, p.b);
  else if (p.transpose_b)
    run(shape(Direction::kInputGrad, p.m, p.n, p.k), p.c, p.b, p.a);
  else
    run(shape(Direction::kForward, p.m, p.k, p.n), p.a, p.b, p.c);
}

}  // namespace
#endif

bool is_skinny([[maybe_unused]] const ops::Gemm& op) {
#if AGON_TILES
  constexpr int64_t kMaxRows = AGON_TILES == 256 ? 24 : 64;  // larger batches amortize packing the weights
  constexpr int64_t kMaxForwardRows = 128;                   // limit for the forward pass without AVX-512
  constexpr int64_t kMaxTinyRows = 8;                        // limit for the forward pass with AVX-512
  constexpr int64_t kMaxSums = 256;  // longer sums of outer products amortize packing the operands
  constexpr int64_t kMinSum = 64;    // shorter dot products do not amortize the horizontal sums
  const bool fp32 = op.precision == Precision::kFp32;
  if (op.k == 0 || op.n == 0) return false;
  // bf16 on AMX runs as a convolution, which needs whole matrices and overwrites its output.
  if (!fp32 && has_amx()) return !op.intra_op && !op.accumulate && !(op.transpose_a && op.transpose_b);
  if (fp32 && !op.transpose_a && (op.transpose_b ? op.k : op.n) == 1) return true;  // a layer with one output
  // A transposed b is an input gradient, and a transposed a is a weight gradient.
  if (op.transpose_b) return !op.transpose_a && op.m <= kMaxRows && op.k >= kMinSum && (fp32 || has_fast_bf16());
  if (op.transpose_a) return fp32 && op.k <= kMaxSums;
  // The rest is the forward pass. With AVX-512, oneDNN is as fast, except for tiny batches.
  if (AGON_TILES == 512 && fp32 && op.m <= kMaxTinyRows) return true;
  // A narrower matrix would be packed entirely.
  return AGON_TILES < 512 && fp32 && op.m <= kMaxForwardRows && op.n >= kTileWidth * kVector;
#else
  return false;
#endif
}

void skinny_gemm_step([[maybe_unused]] const GemmArgs& p, [[maybe_unused]] int64_t first,
                      [[maybe_unused]] const Stepper& stepper) {
#if AGON_TILES
  const OuterProducts products(p);
  float* gradient = scratch(kGradientSlot, 2 * kBlockRows * p.n);
  if (AGON_TILES < 512 || !InterleavedStep::supports(stepper)) {  // only AVX-512 has spare registers for the step
    for (int64_t row = 0; row < p.m; row += kBlockRows) {
      NoBackground idle;
      products.sum(row, gradient, idle);
      stepper.step(first + row * p.n, products.rows(row) * p.n, gradient);
    }
    return;
  }
  // Each block of the gradient is computed while the previous block's weights are updated.
  float* previous = gradient + kBlockRows * p.n;
  int64_t count = 0;  // weights in the previous block, which starts at `first`
  for (int64_t row = 0; row < p.m; row += kBlockRows) {
    InterleavedStep step(stepper, first, count, previous, products.calls(row));
    products.sum(row, gradient, step);
    step.finish();
    first += count;
    count = products.rows(row) * p.n;
    std::swap(gradient, previous);
  }
  stepper.step(first, count, previous);
#endif
}

void skinny_gemm([[maybe_unused]] const ops::Gemm& whole, [[maybe_unused]] const GemmArgs& p) {
#if AGON_TILES
  if (whole.precision == Precision::kBf16 && has_amx()) return gemm_as_convolution(p);
  if (whole.n == 1 && !p.transpose_b) return single_column(p);
  if (p.transpose_a) return weight_grad(p);
  if (p.transpose_b && p.k == 1) return outer_product(p);
  if (p.transpose_b && whole.m == 1 && whole.precision == Precision::kFp32)
    return matrix_times_vector(p.b, p.ldb, p.n, p.k, p.a, p.c, p.accumulate);
  if (!p.transpose_b && p.m <= kTileRows) return with_width<kTileRows>(p.m, [&]<int M>() { forward_by_rows<M>(p); });
  if (!p.transpose_b) return forward(p);
#if defined(__AVX512BF16__)
  if (whole.precision == Precision::kBf16) return input_grad<Bfloat16>(p);
#endif
  input_grad<float>(p);
#endif
}

}  // namespace agon::cpu
