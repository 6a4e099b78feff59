#pragma once

// A shared-memory tiled fp32 GEMM for operands of any layout, used by dense layers and implicit-GEMM convolutions.
//
// A block computes a kM x kN tile of one matrix of the batch. It walks the reduction in steps of kK: all threads load a
// kM x kK and a kK x kN tile into shared memory, then each computes (kM / 16) x (kN / 16) outputs. With few tiles the
// reduction is sliced (split-K), and a second kernel adds the slices in order. The partition depends only on one
// matrix's shape, so results are bitwise identical for any number of replicas.
//
// A Problem describes the operands. problem.at(z) returns matrix z of the batch, with the members
//   rows(), cols(), depth()         the sizes m, n, k
//   a_line(i), a_depth(k)           precomputed indices of a row of A and of a position in the reduction
//   a(line, depth)                  an element of A
//   b_line(j), b_depth(k), b(...)   the same for the columns of B
//   store(i, j, value)              writes an element of the result
//   kRowsOfADense, kColsOfBDense    true if A is contiguous in i (B in j); false if it is contiguous in k

#include "kernels/common/formulas.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {

constexpr int kK = 16;  ///< reduction length of a shared-memory tile

/// Rounds to the nearest bfloat16, ties to even, and returns it as a float.
AGON_DEVICE_INLINE float round_to_bfloat16(float value) {
  uint32_t bits = std::bit_cast<uint32_t>(value);
  if ((bits & 0x7fffffff) > 0x7f800000) return value;  // NaN stays NaN
  bits = (bits + 0x7fff + (bits >> 16 & 1)) & 0xffff0000;
  return std::bit_cast<float>(bits);
}

/// Applies one replica's epilogue: operator() returns f(value + bias[j]).
struct ReplicaEpilogue {
  const float* bias;
  Activation activation;
  float slope;

  AGON_DEVICE_INLINE ReplicaEpilogue(const Epilogue& epilogue, int64_t r)
      : bias(epilogue.bias.data ? epilogue.bias.at(r) : nullptr),
        activation(epilogue.activation),
        slope(epilogue.slope) {}
  AGON_DEVICE_INLINE float operator()(float value, int64_t j) const {
    return formulas::activate(activation, slope, bias ? value + bias[j] : value);
  }
};

/// Assigns the elements of a kLines x kK tile to threads so that global loads are coalesced.
template <int kLines, bool kDenseLines>
struct TileLoader {
  static constexpr int kEach = kLines * kK / static_cast<int>(kThreads);
  static AGON_DEVICE_INLINE int line(int thread, int n) {
    return kDenseLines ? (thread + n * static_cast<int>(kThreads)) % kLines
                       : thread / kK + n * (static_cast<int>(kThreads) / kK);
  }
  static AGON_DEVICE_INLINE int depth(int thread, int n) {
    return kDenseLines ? (thread + n * static_cast<int>(kThreads)) / kLines : thread % kK;
  }
};

/// Describes how the reduction is sliced.
struct SplitK {
  int64_t count;   ///< number of slices
  int64_t depth;   ///< reduction length per slice, a multiple of kK
  float* partial;  ///< [batch, count, rows, cols] partial sums; null with one slice
  int64_t rows;    ///< rows of the largest matrix in the batch
  int64_t cols;    ///< columns of the largest matrix in the batch
};

/// Computes one tile of one slice. blockIdx.x selects the tile, y the slice and z the matrix, counted from `first`.
template <int kM, int kN, class Problem>
__global__ void __launch_bounds__(kThreads)
    tile_gemm(Problem problem, int64_t first, int64_t row_tiles, bool round, SplitK split_k) {
  __shared__ float tile_a[kK][kM + 4], tile_b[kK][kN + 4];
  constexpr int kRows = kM / 16, kCols = kN / 16;
  const int64_t z = first + blockIdx.z, slice = blockIdx.y;
  const auto matrix = problem.at(z);
  using Matrix = decltype(problem.at(z));
  using LoaderA = TileLoader<kM, Matrix::kRowsOfADense>;
  using LoaderB = TileLoader<kN, Matrix::kColsOfBDense>;
  const int64_t row0 = blockIdx.x % row_tiles * kM, col0 = blockIdx.x / row_tiles * kN;
  if (row0 >= matrix.rows() || col0 >= matrix.cols()) return;  // matrices in a batch may differ in size
  const int thread = static_cast<int>(threadIdx.x), ty = thread / 16, tx = thread % 16;
  const int64_t begin = slice * split_k.depth, limit = begin + split_k.depth;
  const int64_t end = limit < matrix.depth() ? limit : matrix.depth();

  decltype(matrix.a_line(row0)) line_a[LoaderA::kEach];  // loop-invariant
  for (int n = 0; n < LoaderA::kEach; ++n) line_a[n] = matrix.a_line(row0 + LoaderA::line(thread, n));
  float next_a[LoaderA::kEach], next_b[LoaderB::kEach];  // prefetched while the current step is multiplied
  const auto fetch = [&](int64_t k0) {
    for (int n = 0; n < LoaderA::kEach; ++n) {
      const int i = LoaderA::line(thread, n), k = LoaderA::depth(thread, n);
      const bool inside = row0 + i < matrix.rows() && k0 + k < end;
      next_a[n] = inside ? matrix.a(line_a[n], matrix.a_depth(k0 + k)) : 0.f;
    }
    for (int n = 0; n < LoaderB::kEach; ++n) {
      const int j = LoaderB::line(thread, n), k = LoaderB::depth(thread, n);
      const bool inside = col0 + j < matrix.cols() && k0 + k < end;
      next_b[n] = inside ? matrix.b(matrix.b_line(col0 + j), matrix.b_depth(k0 + k)) : 0.f;
    }
  };
  float sum[kRows][kCols] = {};
  fetch(begin);
  for (int64_t k0 = begin; k0 < end; k0 += kK) {
    for (int n = 0; n < LoaderA::kEach; ++n)
      tile_a[LoaderA::depth(thread, n)][LoaderA::line(thread, n)] = round ? round_to_bfloat16(next_a[n]) : next_a[n];
    for (int n = 0; n < LoaderB::kEach; ++n)
      tile_b[LoaderB::depth(thread, n)][LoaderB::line(thread, n)] = round ? round_to_bfloat16(next_b[n]) : next_b[n];
    fetch(k0 + kK);
    __syncthreads();
    for (int k = 0; k < kK; ++k) {
      float a[kRows], b[kCols];
      for (int i = 0; i < kRows; ++i) a[i] = tile_a[k][ty * kRows + i];
      for (int j = 0; j < kCols; ++j) b[j] = tile_b[k][tx * kCols + j];
      for (int i = 0; i < kRows; ++i)
        for (int j = 0; j < kCols; ++j) sum[i][j] = std::fma(a[i], b[j], sum[i][j]);
    }
    __syncthreads();
  }
  for (int i = 0; i < kRows; ++i)
    for (int j = 0; j < kCols; ++j) {
      const int64_t row = row0 + ty * kRows + i, col = col0 + tx * kCols + j;
      if (row >= matrix.rows() || col >= matrix.cols()) continue;
      if (split_k.partial)
        split_k.partial[(((z - first) * split_k.count + slice) * split_k.rows + row) * split_k.cols + col] = sum[i][j];
      else
        matrix.store(row, col, sum[i][j]);
    }
}

/// Adds the slices of each element, in order.
template <class Problem>
struct ReduceSplitK {
  Problem problem;
  int64_t first;
  SplitK split_k;
  Divisor cols;
  AGON_DEVICE_INLINE void operator()(int64_t z, uint32_t e) const {
    const auto matrix = problem.at(first + z);
    const int64_t row = cols.quotient(e), col = cols.remainder(e), size = split_k.rows * split_k.cols;
    if (row >= matrix.rows() || col >= matrix.cols()) return;
    const float* from = split_k.partial + z * split_k.count * size + e;
    float sum = from[0];
    for (int64_t s = 1; s < split_k.count; ++s) sum += from[s * size];
    matrix.store(row, col, sum);
  }
};

/// Holds the batch size and the largest m, n and k among its matrices.
struct GemmSize {
  int64_t batch;  ///< number of matrices
  int64_t rows;   ///< m
  int64_t cols;   ///< n
  int64_t depth;  ///< k
};

/// Chooses enough slices to give each matrix about kBlocks blocks, but none shorter than kMinDepth.
inline SplitK choose_split_k(const GemmSize& size, int64_t tiles) {
  constexpr int64_t kBlocks = 64, kMinDepth = 128;
  int64_t count = kBlocks / tiles;
  if (count > size.depth / kMinDepth) count = size.depth / kMinDepth;
  if (count < 1) count = 1;
  const int64_t depth = ceil_div(ceil_div(size.depth, count), kK) * kK;
  return {size.depth > 0 ? ceil_div(size.depth, depth) : 1, depth, nullptr, size.rows, size.cols};
}

/// Launches the GEMM with kM x kN tiles.
template <int kM, int kN, class Problem>
void launch_tiles(Context& context, const GemmSize& size, bool round, const Problem& problem) {
  const int64_t row_tiles = ceil_div(size.rows, kM), tiles = row_tiles * ceil_div(size.cols, kN);
  SplitK split_k = choose_split_k(size, tiles);
  // Large batches are processed in parts, to bound the memory of the partial sums.
  constexpr int64_t kMaxPartial = int64_t{1} << 26;  // floats
  const int64_t sums = split_k.count > 1 ? split_k.count * size.rows * size.cols : 0;
  int64_t max_batch = kMaxRows;
  if (sums > 0 && kMaxPartial / sums < max_batch) max_batch = kMaxPartial / sums > 0 ? kMaxPartial / sums : 1;
  for (int64_t first = 0; first < size.batch; first += max_batch) {
    const int64_t batch = size.batch - first < max_batch ? size.batch - first : max_batch;
    if (sums > 0) split_k.partial = context.scratch_of<float>((size.batch < max_batch ? size.batch : max_batch) * sums);
    const dim3 grid(static_cast<unsigned>(tiles), static_cast<unsigned>(split_k.count), static_cast<unsigned>(batch));
    launch_kernel(context, tile_gemm<kM, kN, Problem>, grid, dim3(kThreads), problem, first, row_tiles, round, split_k);
    if (split_k.count > 1)
      launch_each_index(context, batch, size.rows * size.cols,
                        ReduceSplitK<Problem>{problem, first, split_k, Divisor(size.cols)});
  }
}

/// Queues a batched GEMM with the tile size that wastes least at the edges. `round` rounds the operands to bfloat16.
template <class Problem>
void run_tiles(Context& context, const GemmSize& size, bool round, const Problem& problem) {
  if (size.batch == 0 || size.rows == 0 || size.cols == 0) return;
  if (size.cols <= 16) return launch_tiles<128, 16>(context, size, round, problem);
  if (size.rows <= 32) return launch_tiles<32, 64>(context, size, round, problem);
  if (size.cols <= 32) return launch_tiles<64, 32>(context, size, round, problem);
  return launch_tiles<64, 64>(context, size, round, problem);
}

}  // namespace agon::cuda
