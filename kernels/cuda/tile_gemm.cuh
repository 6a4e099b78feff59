#pragma once

// A shared-memory tiled fp32 GEMM for operands of any layout, used by dense layers and implicit-GEMM convolutions.
//
// A block computes a kM x kN tile of one matrix of the batch. It walks the reduction in steps of kK: all threads load a
// kM x kK and a kK x kN tile into shared memory, then each computes four columns of a few rows. Global memory is
// accessed in packs of four floats, which take one 16-byte instruction if the operand is aligned. With few tiles the
// reduction is sliced (split-K), and the block that finishes last adds the slices in order. The partition depends only
// on one matrix's shape, so results are bitwise identical for any number of replicas and any alignment.
//
// A Problem describes the operands. problem.at(z) returns matrix z of the batch, with the members
//   rows, cols, depth      the sizes m, n, k
//   a, b                   the operands; a line is a row of A or a column of B
//   replica, first_col     where the result belongs in a GemmOutput
//   c_row(i)               the offset of row i of the result, at column 0 of the GemmOutput
// An operand has the members
//   kDenseLines            true if neighboring lines are contiguous, false if the reduction is
//   line(i), depth(k)      precomputed indices of a line and of a position in the reduction
//   inside(line, depth)    false for an element of the zero padding
//   at(line, depth)        the address of any other element

#include <algorithm>
#include <utility>

#include "kernels/cuda/epilogue.cuh"
#include "kernels/cuda/last_block.cuh"

namespace agon::cuda {

constexpr int kK = 16;  ///< reduction length of a shared-memory tile

/// Describes an operand that is a row-major matrix: [depth, lines] if kDense, else [lines, depth].
template <bool kDense>
struct MatrixOperand {
  static constexpr bool kDenseLines = kDense;
  const float* data;
  int64_t leading;  ///< floats between rows

  AGON_DEVICE_INLINE int64_t line(uint32_t i) const { return kDense ? i : i * leading; }
  AGON_DEVICE_INLINE int64_t depth(uint32_t k) const { return kDense ? k * leading : k; }
  AGON_DEVICE_INLINE bool inside(int64_t, int64_t) const { return true; }
  AGON_DEVICE_INLINE const float* at(int64_t line, int64_t depth) const { return data + line + depth; }
};

/// Moves kLines x kK tiles of a GEMM operand from global to shared memory, through registers. A line is a row of A or a
/// column of B. Each thread moves kEach packs of four floats.
template <int kLines, class Operand>
class TileLoader {
 public:
  using Shared = float[kK][kLines + 4];

  /// Prepares to load lines from `first` on, of `lines` in all. `packed` enables 16-byte loads.
  __device__ TileLoader(const Operand& operand, uint32_t first, uint32_t lines, bool packed)
      : operand_(operand), first_(first), lines_(lines), packed_(packed) {
    for (int n = 0; n < kEach; ++n) line_[n] = operand.line(first + line(n));
  }

  /// Loads positions [begin, begin + kK) of the reduction into registers; those from `end` on are zero.
  __device__ void load(uint32_t begin, uint32_t end) {
#pragma unroll
    for (int n = 0; n < kEach; ++n) {
      next_[n] = {};
      if (pack(n) >= kPacks) continue;
      // Calls use(address) for float number `lane` of the pack, unless that is outside the matrix or in the padding.
      const auto if_inside = [&](uint32_t lane, auto use) {
        const uint32_t i = first_ + line(n) + (kDense ? lane : 0), k = begin + depth(n) + (kDense ? 0 : lane);
        if (i >= lines_ || k >= end) return;
        const auto at_line = kDense && lane > 0 ? operand_.line(i) : line_[n];
        const auto at_depth = operand_.depth(k);
        if (operand_.inside(at_line, at_depth)) use(operand_.at(at_line, at_depth));
      };
      if (packed_) {
        if_inside(0, [&](const float* from) { next_[n] = Pack<4>::load(from); });
      } else {
#pragma unroll
        for (int lane = 0; lane < 4; ++lane) if_inside(lane, [&](const float* from) { next_[n][lane] = *from; });
      }
    }
  }

  /// Writes the values that load() has fetched to the shared-memory tile [kK, lines].
  __device__ void store(Shared& tile) {
#pragma unroll
    for (int n = 0; n < kEach; ++n) {
      if (pack(n) >= kPacks) continue;
      if constexpr (kDense)
        next_[n].store(&tile[depth(n)][line(n)]);
      else
        for (int lane = 0; lane < 4; ++lane) tile[depth(n) + lane][line(n)] = next_[n][lane];
    }
  }

 private:
  static constexpr bool kDense = Operand::kDenseLines;
  static constexpr uint32_t kPacks = kLines * kK / 4, kPacksPerRun = (kDense ? kLines : kK) / 4;
  static constexpr int kEach = (kPacks + kThreads - 1) / kThreads;

  // Neighboring threads take neighboring packs, so that global loads are coalesced.
  static __device__ uint32_t pack(int n) { return threadIdx.x + n * kThreads; }
  static __device__ uint32_t line(int n) { return kDense ? pack(n) % kPacksPerRun * 4 : pack(n) / kPacksPerRun; }
  static __device__ uint32_t depth(int n) { return kDense ? pack(n) / kPacksPerRun : pack(n) % kPacksPerRun * 4; }

  const Operand operand_;
  const uint32_t first_, lines_;
  const bool packed_;
  decltype(std::declval<Operand>().line(0)) line_[kEach];
  Pack<4> next_[kEach];
};

/// Holds a thread's part of a kM x kN tile of the result: four columns of kRows rows.
template <int kM, int kN>
struct ThreadTile {
  static constexpr int kRows = kM * kN / 4 / kThreads;
  Pack<4> sum[kRows] = {};

  /// Returns the thread's first row within the tile.
  static __device__ uint32_t row() { return threadIdx.x / (kN / 4) * kRows; }
  /// Returns the thread's first column within the tile.
  static __device__ uint32_t col() { return threadIdx.x % (kN / 4) * 4; }

  /// Adds the products at positions [begin, end) of the reduction, in order. All threads of the block must call it.
  template <class A, class B>
  __device__ void multiply(TileLoader<kM, A> a, TileLoader<kN, B> b, uint32_t begin, uint32_t end) {
    alignas(16) __shared__ float tile_a[kK][kM + 4];
    alignas(16) __shared__ float tile_b[kK][kN + 4];
    // The loop is software-pipelined. Each pass starts to load the tiles at k0 into registers, multiplies the previous
    // tiles from shared memory, and then moves the new tiles there.
    for (uint32_t k0 = begin;; k0 += kK) {
      a.load(k0, end);  // in flight while the previous step is multiplied
      b.load(k0, end);
      if (k0 > begin) {
#pragma unroll
        for (int k = 0; k < kK; ++k) {
          const Pack<4> right = Pack<4>::load(&tile_b[k][col()]);
          for (int i = 0; i < kRows; ++i)
            for (int j = 0; j < 4; ++j) sum[i][j] = std::fma(tile_a[k][row() + i], right[j], sum[i][j]);
        }
      }
      if (k0 >= end) return;
      if (k0 > begin) __syncthreads();
      a.store(tile_a);
      b.store(tile_b);
      __syncthreads();
    }
  }
};

/// Tells which operands of a GEMM allow 16-byte accesses (see is_packed()).
struct Packing {
  bool a, b, c;
};

/// Holds the arguments of a batched GEMM, apart from its operands.
struct TileGemm {
  int64_t batch;      ///< number of matrices
  int64_t rows;       ///< largest m among them
  int64_t cols;       ///< largest n
  int64_t depth;      ///< largest k
  Packing packed;     ///< of A, B and the output
  GemmOutput output;  ///< the result and its epilogue
};

constexpr int64_t kMaxPartial = int64_t{1} << 24;  ///< floats at the start of the workspace that split-K may use

/// Describes how the reduction is sliced.
struct SplitK {
  uint32_t count;      ///< number of slices
  uint32_t depth;      ///< reduction length per slice, a multiple of kK
  int64_t cols;        ///< columns of the partial sums, a multiple of 4
  float* partial;      ///< [batch, count, rows, cols] partial sums; null with one slice
  uint32_t* counters;  ///< [batch, tiles] slices that are finished
};

/// Computes one tile of one slice. blockIdx.x selects the tile, y the slice and z the matrix, counted from `first`.
template <int kM, int kN, class Problem>
__global__ void __launch_bounds__(kThreads)
    tile_gemm(Problem problem, TileGemm gemm, int64_t first, Divisor row_tiles, SplitK split_k) {
  const auto matrix = problem.at(first + blockIdx.z);
  const uint32_t row0 = row_tiles.remainder(blockIdx.x) * kM, col0 = row_tiles.quotient(blockIdx.x) * kN;
  if (row0 >= matrix.rows) return;  // matrices in a batch may differ in size
  const uint32_t begin = blockIdx.y * split_k.depth, limit = begin + split_k.depth;
  ThreadTile<kM, kN> tile;
  tile.multiply(TileLoader<kM, decltype(matrix.a)>(matrix.a, row0, matrix.rows, gemm.packed.a),
                TileLoader<kN, decltype(matrix.b)>(matrix.b, col0, matrix.cols, gemm.packed.b), begin,
                limit < matrix.depth ? limit : matrix.depth);

  constexpr int kRows = ThreadTile<kM, kN>::kRows;
  const uint32_t row = row0 + tile.row(), col = col0 + tile.col();
  // count[i] is the number of columns from `col` to the end of this thread's row i, or 0 if that row does not exist.
  int count[kRows];
  for (int i = 0; i < kRows; ++i) count[i] = row + i < matrix.rows ? static_cast<int>(matrix.cols - col) : 0;
  // With split-K, each block stores the sums of its slice. The last block to finish adds all slices in order.
  if (split_k.count > 1) {
    const int64_t size = gemm.rows * split_k.cols;
    float* partial = split_k.partial + size * split_k.count * blockIdx.z + row * split_k.cols + col;
    for (int i = 0; i < kRows; ++i) tile.sum[i].store(partial + blockIdx.y * size + i * split_k.cols, count[i], true);
    if (!is_last_block(split_k.counters + blockIdx.z * gridDim.x + blockIdx.x, split_k.count)) return;
    for (int i = 0; i < kRows; ++i) tile.sum[i] = Pack<4>::load(partial + i * split_k.cols, count[i], true);
    for (uint32_t slice = 1; slice < split_k.count; ++slice)
      for (int i = 0; i < kRows; ++i) {
        const Pack<4> more = Pack<4>::load(partial + slice * size + i * split_k.cols, count[i], true);
        for (int j = 0; j < 4; ++j) tile.sum[i][j] += more[j];
      }
  }
  if (count[0] <= 0) return;
  int64_t offset[kRows];
  for (int i = 0; i < kRows; ++i) offset[i] = matrix.c_row(row + i) + matrix.first_col + col;
  gemm.output.store(matrix.replica, matrix.first_col + col, offset, count, gemm.packed.c, tile.sum);
}

/// Chooses into how many slices to split the reduction (split-K), so that a matrix with few tiles still fills the GPU.
/// Aims at kBlocks blocks per matrix with slices of at least kLongDepth terms, or at kFewBlocks blocks with slices of
/// at least kMinDepth terms, whichever gives more slices.
inline SplitK choose_split_k(const TileGemm& gemm, int64_t tiles) {
  constexpr int64_t kBlocks = 192, kLongDepth = 256, kFewBlocks = 64, kMinDepth = 128;
  const int64_t wanted = std::max({int64_t{1}, std::min(kBlocks / tiles, gemm.depth / kLongDepth),
                                   std::min(kFewBlocks / tiles, gemm.depth / kMinDepth)});
  const int64_t depth = ceil_div(ceil_div(gemm.depth, wanted), kK) * kK;
  return {static_cast<uint32_t>(depth > 0 ? ceil_div(gemm.depth, depth) : 1), static_cast<uint32_t>(depth),
          ceil_div(gemm.cols, 4) * 4, nullptr, nullptr};
}

/// Launches a batched GEMM with kM x kN tiles. Takes several launches if the batch exceeds the limit of the grid or of
/// the workspace.
template <int kM, int kN, class Problem>
void launch_tiles(Context& context, const TileGemm& gemm, const Problem& problem) {
  const int64_t row_tiles = ceil_div(gemm.rows, kM), tiles = row_tiles * ceil_div(gemm.cols, kN);
  SplitK split_k = choose_split_k(gemm, tiles);
  int64_t max_batch = std::min(gemm.batch, int64_t{kMaxRows});
  if (split_k.count > 1) {  // large batches are processed in parts, to bound the memory of the partial sums
    const int64_t sums = split_k.count * gemm.rows * split_k.cols;
    max_batch = std::min(max_batch, kMaxPartial / sums);
    split_k.partial = context.scratch_of<float>(max_batch * sums);
    split_k.counters = context.counters(max_batch * tiles);
  }
  for (int64_t first = 0; first < gemm.batch; first += max_batch) {
    const dim3 grid(static_cast<unsigned>(tiles), split_k.count, grid_rows(std::min(max_batch, gemm.batch - first)));
    launch_kernel(context, tile_gemm<kM, kN, Problem>, grid, dim3(kThreads), problem, gemm, first, Divisor(row_tiles),
                  split_k);
  }
}

/// Queues a batched GEMM with the tile size that wastes least at the edges. Throws Error(kRun) if m, n or k exceeds
/// 32-bit indices.
template <class Problem>
void run_tiles(Context& context, const TileGemm& gemm, const Problem& problem) {
  if (gemm.batch == 0 || gemm.rows == 0 || gemm.cols == 0) return;
  check_count(std::max({gemm.rows, gemm.cols, gemm.depth}));
  if (gemm.cols <= 16) return launch_tiles<128, 16>(context, gemm, problem);
  if (gemm.rows <= 32) return launch_tiles<32, 64>(context, gemm, problem);
  if (gemm.cols <= 32) return launch_tiles<64, 32>(context, gemm, problem);
  return launch_tiles<64, 64>(context, gemm, problem);
}

}  // namespace agon::cuda
