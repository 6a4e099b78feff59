// A GEMM in the manner of Goto & van de Geijn (2008): a strip of b stays in the L1 cache while it meets each tile of a
// block of a, which stays in the L2 cache.
#include "kernels/cpu/gemm/blocked_gemm.h"

#include <algorithm>
#include <cstring>

#include "kernels/cpu/gemm/prefetcher.h"
#include "kernels/cpu/stream.h"

#if AGON_TILES

namespace agon::cpu {
namespace {

constexpr int kRows = 6;                             // of a tile
constexpr int kVectors = kTileAccumulators / kRows;  // of a strip
constexpr int64_t kStrip = kVectors * kVector;       // columns
constexpr int kUnroll = AGON_TILES == 512 ? 4 : 8;   // steps of the reduction for each prefetch
constexpr int64_t kMaxDepth = 384;                   // of a block
constexpr int64_t kBlockFloats = 48 << 10;           // of a block of a, or of the strips that are packed together
constexpr int64_t kMaxColumns = 4096;                // of b that stay packed for all blocks of a

/// Locates element (row, t) of a packed tile of a. Both layouts can be filled without transposing.
template <bool kTransposed>
struct PackedA {
  static constexpr int64_t kRowStep = kTransposed ? 1 : kMaxDepth + kLine;  // an odd number of cache lines
  static constexpr int64_t kDepthStep = kTransposed ? kRows : 1;
  static int64_t tile_floats(int64_t depth) {
    return kTransposed ? (parts(kRows * depth, kLine) | 1) * kLine : kRows * kRowStep;
  }

  /// Packs `rows` rows of op(a), of which `from` is the first element.
  static void pack(const float* from, int64_t ld, int64_t rows, int64_t depth, float* to) {
    if constexpr (kTransposed) {
      const int64_t step = tile_floats(depth), whole = rows / kRows;
      for (int64_t t = 0; t < depth; ++t, from += ld, to += kRows) {
        for (int64_t i = 0; i < whole; ++i) {
          __builtin_prefetch(from + 4 * ld + i * kRows);
          std::memcpy(to + i * step, from + i * kRows, kRows * sizeof(float));
        }
        for (int64_t i = whole * kRows; i < rows; ++i) to[whole * step + i % kRows] = from[i];
      }
    } else {
      for (int64_t i = 0; i < rows; ++i) std::memcpy(to + i * kRowStep, from + i * ld, depth * sizeof(float));
    }
  }
};

/// Packs `columns` columns of op(b), of which `from` is the first element, into strips [depth, kStrip].
void pack_strips(const float* from, int64_t ld, bool is_transposed, int64_t columns, int64_t depth, float* to) {
  const int64_t whole = columns / kStrip * kStrip, rest = columns - whole;
  if (is_transposed) {
    if (rest > 0) std::fill_n(to + whole * depth, kStrip * depth, 0.f);
    for (int64_t j = 0; j < columns; j += kStrip)
      transpose<float>(from + j * ld, std::min(kStrip, columns - j), depth, ld, to + j * depth, kStrip);
    return;
  }
  // Several rows at a time fill whole runs of a strip, and are read in memory order.
  constexpr int64_t kTogether = 8;
  for (int64_t first = 0; first < depth; first += kTogether) {
    const int64_t end = std::min(depth, first + kTogether);
    for (int64_t j = 0; j < whole; j += kStrip)
      for (int64_t t = first; t < end; ++t) {
        __builtin_prefetch(from + (t + kTogether) * ld + j);
        std::memcpy(to + j * depth + t * kStrip, from + t * ld + j, kStrip * sizeof(float));
      }
  }
  if (rest > 0) pack_panel<float>(from, depth, columns, ld, whole, kVectors, to + whole * depth);
}

/// Describes the part of c that one strip computes.
struct Target {
  float* first;
  int64_t ld;
  int64_t column;  // of the epilogue
  int64_t columns;
  Lanes last;
  bool accumulates;
  const ReplicaEpilogue* epilogue;  // null until the sums are complete
};

/// Points to a strip that is packed.
struct PackedStrip {
  const float* rows;
  static constexpr int64_t ld = kStrip;
  void keep(int64_t, Vector) const {}
  void advance(int64_t steps) { rows += steps * kStrip; }
};

/// Points to a whole strip in a plain b, and packs it while a tile reads it, so that the copy hides behind the FMAs.
struct PackingStrip {
  const float* rows;
  int64_t ld;
  float* packed;
  void keep(int64_t at, Vector weights) const { store(packed + at, weights); }
  void advance(int64_t steps) {
    rows += steps * ld;
    packed += steps * kStrip;
  }
};

/// Multiplies one tile of a by a strip. Meanwhile, it prefetches the next tile of c, and a part of `ahead`.
template <class A, int M, int N, class B>
[[gnu::noinline]] void multiply_tile(const float* a, B b, int64_t depth, const Target& target, float* c,
                                     Prefetcher& ahead) {
  Vector sum[M][N];
  float* row[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) row[i] = c + i * target.ld;
  start(sum, row, target.accumulates, target.last);
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    __builtin_prefetch(row[i] + kRows * target.ld, 1);
    __builtin_prefetch(row[i] + kRows * target.ld + kStrip - 1, 1);
  }
  const auto step = [&](int64_t t) __attribute__((always_inline)) {
    // A strip of AVX-512 is too large to stay in the L1 cache.
    if constexpr (AGON_TILES == 512) {
      AGON_UNROLL for (unsigned j = 0; j < N; ++j) __builtin_prefetch(b.rows + (t + 4) * b.ld + j * kVector);
    }
    Vector weights[N];
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
      weights[j] = load(b.rows + t * b.ld + j * kVector);
      b.keep(t * kStrip + j * kVector, weights[j]);
    }
    add_outer_in_place(sum, weights, [&](int i) { return splat(a[i * A::kRowStep + t * A::kDepthStep]); });
  };
  Prefetcher local = ahead;  // stays in registers
  for (; depth >= kUnroll; depth -= kUnroll, a += kUnroll * A::kDepthStep, b.advance(kUnroll)) {
    local.advance();
    AGON_UNROLL for (unsigned t = 0; t < kUnroll; ++t) step(t);
  }
  ahead = local;
  for (; depth > 0; --depth, a += A::kDepthStep, b.advance(1)) step(0);
  if (target.epilogue) target.epilogue->tile(sum, target.column, target.last);
  store(sum, row, target.last);
}

/// Multiplies the rows from `first` to `rows` of a packed block of a by one strip.
template <class A>
void multiply_strip(const float* a, int64_t first, int64_t rows, const float* strip, int64_t depth,
                    const Target& target, Prefetcher& ahead) {
  a += first / kRows * A::tile_floats(depth);
  with_width<kVectors>(parts(target.columns, kVector), [&]<int N>() {
    for (int64_t i = first; i < rows; i += kRows, a += A::tile_floats(depth)) {
      with_width<kRows>(std::min<int64_t>(kRows, rows - i), [&]<int M>() {
        multiply_tile<A, M, N>(a, PackedStrip{strip}, depth, target, target.first + i * target.ld, ahead);
      });
    }
  });
}

/// Multiplies a [m, depth] by b [depth, n], for at most kMaxDepth and kMaxColumns.
template <bool kTransposedA>
// NOLINTNEXTLINE(readability-function-cognitive-complexity): one loop nest over blocks and tiles
void multiply_block(const GemmArgs& p, const ReplicaEpilogue* epilogue, int64_t first_column) {
  using A = PackedA<kTransposedA>;
  const int64_t max_tiles = std::clamp<int64_t>(kBlockFloats / (kRows * std::max<int64_t>(1, p.k)), 1, 48);
  const int64_t block_rows = parts(parts(p.m, kRows), parts(p.m, max_tiles * kRows)) * kRows;
  const int64_t panel = std::max<int64_t>(1, kBlockFloats / 2 / (kStrip * std::max<int64_t>(1, p.k))) * kStrip;
  const bool keeps_b = p.m > block_rows || p.packed;
  const int64_t b_floats = parts(keeps_b ? p.n : panel, kStrip) * kStrip * p.k;
  float* const a = scratch(kScratchC, block_rows / kRows * A::tile_floats(p.k));
  const auto pack_b = [&](int64_t begin, int64_t end, float* to) {
    pack_strips(p.b + (p.transpose_b ? begin * p.ldb : begin), p.ldb, p.transpose_b, end - begin, p.k, to);
  };
  float* const fresh = p.packed ? nullptr : scratch(kScratchD, b_floats);
  const float* const strips = !p.packed ? fresh
                                        : p.packed->get(p.b, {PackedWeights::kGemm, p.transpose_b, p.ldb, p.k, p.n},
                                                        b_floats, [&](float* to) { pack_b(0, p.n, to); });
  const ReplicaEpilogue remainder = epilogue ? epilogue->remainder() : ReplicaEpilogue();
  for (int64_t i = 0; i < p.m; i += block_rows) {
    const int64_t rows = std::min(block_rows, p.m - i);
    A::pack(p.a + (kTransposedA ? i : i * p.lda), p.lda, rows, p.k, a);
    for (int64_t begin = 0; begin < p.n; begin += panel) {
      const int64_t end = std::min(p.n, begin + panel);
      const int64_t offset = keeps_b ? begin * p.k : 0;
      const bool packs = i == 0 && !p.packed;
      // The strips before this column are packed by their first tile.
      const bool tiles_pack = AGON_TILES == 512 && packs && !p.transpose_b && rows >= kRows;
      const int64_t packed_by_tiles = tiles_pack ? end - (end - begin) % kStrip : begin;
      if (packs) pack_b(packed_by_tiles, end, fresh + offset + (packed_by_tiles - begin) * p.k);
      const float* const packed = strips + offset;
      // Fetch the next panel meanwhile: from b if it must be packed, and else from its packed copy.
      const int64_t next = std::min(panel, p.n - end);
      const int64_t calls = std::max<int64_t>(1, parts(rows, kRows) * parts(end - begin, kStrip) * (p.k / kUnroll));
      Prefetcher ahead = !packs          ? Prefetcher(packed + panel * p.k, 1, next * p.k, 0, calls)
                         : p.transpose_b ? Prefetcher(p.b + end * p.ldb, next, p.k, p.ldb, calls)
                                         : Prefetcher(p.b + end, next > 0 ? p.k : 0, next, p.ldb, calls);
      for (int64_t j = begin; j < end; j += kStrip) {
        const int64_t columns = std::min(kStrip, end - j), at = (j - begin) * p.k;
        const Target target{
            p.c + i * p.ldc + j, p.ldc,   first_column + j, columns, last_lanes(columns, 0, parts(columns, kVector)),
            p.accumulate,        epilogue};
        if (j < packed_by_tiles)
          multiply_tile<A, kRows, kVectors>(a, PackingStrip{p.b + j, p.ldb, fresh + offset + at}, p.k, target,
                                            target.first, ahead);
        multiply_strip<A>(a, j < packed_by_tiles ? kRows : 0, rows, packed + at, p.k, target, ahead);
      }
      for (int64_t row = i; remainder && row < i + rows; ++row)
        remainder.row(p.c + row * p.ldc + begin, first_column + begin, end - begin);
    }
  }
}

}  // namespace

void blocked_gemm(const GemmArgs& p, const ReplicaEpilogue& epilogue, int64_t first_column) {
  if (p.m == 0) return;
  const int64_t depth = parts(parts(p.k, std::max<int64_t>(1, parts(p.k, kMaxDepth))), kVector) * kVector;
  for (int64_t j = 0; j < p.n; j += kMaxColumns) {
    int64_t t = 0;
    do {
      GemmArgs block = p;
      block.n = std::min(kMaxColumns, p.n - j);
      block.k = std::min(depth, p.k - t);
      block.accumulate |= t > 0;
      block.a += p.transpose_a ? t * p.lda : t;
      block.b += p.transpose_b ? j * p.ldb + t : t * p.ldb + j;
      block.c += j;
      t += depth;
      const ReplicaEpilogue* const finish = t >= p.k && epilogue ? &epilogue : nullptr;
      (p.transpose_a ? multiply_block<true> : multiply_block<false>)(block, finish, first_column + j);
    } while (t < p.k);
  }
}

}  // namespace agon::cpu

#else
void agon::cpu::blocked_gemm(const GemmArgs&, const ReplicaEpilogue&, int64_t) {}
#endif
