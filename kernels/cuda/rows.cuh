#pragma once

// Deterministic sums over the rows of [replicas, groups, rows, cols]. The order depends only on the shape of a replica:
// each thread sums a few rows, a block reduces its threads as a tree, and one block adds up the chunks of rows
// likewise.

#include <algorithm>

#include "kernels/cuda/compensated_sum.cuh"
#include "kernels/cuda/elements.cuh"
#include "kernels/cuda/last_block.cuh"

namespace agon::cuda {

/// Describes a tensor [replicas, groups, rows, cols].
struct RowShape {
  int64_t replicas;       ///< R
  int64_t groups;         ///< separate sums per replica
  int64_t rows;           ///< length of each sum
  int64_t cols;           ///< columns
  bool may_pack = false;  ///< threads take four columns each where the operands' alignment allows it
};

/// Partitions a shape into blocks of `lanes` x `depth` threads. A block sums one chunk of rows of one tile of columns.
struct RowPartition {
  int64_t lanes = 1;   ///< blockDim.x
  int64_t depth;       ///< blockDim.y
  int64_t chunk_rows;  ///< rows per block
  int64_t chunks;      ///< blocks along the rows
  int64_t tiles;       ///< blocks along the columns

  /// `width` is the number of columns per thread. Only `tiles` depends on it, so the order of the sums does not.
  explicit RowPartition(const RowShape& shape, int64_t width = 1) {
    constexpr int64_t kTileCols = 32;               // one line of the cache
    constexpr int64_t kBlocks = 512;                // per replica, which fill a large GPU
    constexpr int64_t kMinRows = 8, kMaxRows = 64;  // per thread; more would cost accuracy
    const int64_t pack = shape.may_pack && shape.cols % 4 == 0 ? 4 : 1;
    while (lanes * pack < std::min(shape.cols, kTileCols)) lanes *= 2;
    depth = kThreads / lanes;
    const int64_t sums = shape.groups * ceil_div(shape.cols, lanes * pack);
    chunk_rows = depth * std::clamp(ceil_div(shape.rows * sums, depth * kBlocks), kMinRows, kMaxRows);
    chunks = shape.rows > chunk_rows ? ceil_div(shape.rows, chunk_rows) : 1;
    tiles = ceil_div(shape.cols, lanes * width);
  }
  /// Returns the grid: tiles and chunks along x, groups along y, replicas along z.
  dim3 grid(const RowShape& shape) const {
    return dim3(static_cast<unsigned>(tiles * chunks), grid_rows(shape.groups), grid_rows(shape.replicas));
  }
  /// Returns the block size.
  dim3 block() const { return dim3(static_cast<unsigned>(lanes), static_cast<unsigned>(depth)); }
};

/// Gives access to the sums of one column of one replica.
struct RowTotals {
  const float* first;    ///< sum 0 of group 0
  int64_t group_stride;  ///< floats
  int64_t sum_stride;    ///< floats

  /// Returns sum number `sum` of a group.
  AGON_DEVICE_INLINE float of(int64_t group, int sum) const { return first[group * group_stride + sum * sum_stride]; }
};

/// Reduces kSums values over threadIdx.y as a tree. Every thread receives the result for its threadIdx.x.
template <int kSums>
__device__ inline void reduce_over_y(float* sums) {
  __shared__ float shared[kSums][kThreads];
  const int self = static_cast<int>(threadIdx.y * blockDim.x + threadIdx.x);
  for (int s = 0; s < kSums; ++s) shared[s][self] = sums[s];
  for (unsigned half = blockDim.y / 2; half > 0; half /= 2) {
    __syncthreads();
    if (threadIdx.y < half)
      for (int s = 0; s < kSums; ++s) shared[s][self] += shared[s][self + static_cast<int>(half * blockDim.x)];
  }
  __syncthreads();
  for (int s = 0; s < kSums; ++s) sums[s] = shared[s][threadIdx.x];
  __syncthreads();  // before shared memory is reused
}

/// Sums term(row, col) over the rows within one 2-D block, and calls finish(col, sum) once for each column. All threads
/// of the block must call it, and afterwards they all see what finish() wrote.
template <class Term, class Finish>
__device__ void block_column_sums(int64_t rows, int64_t cols, Term term, Finish finish) {
  for (int64_t first = 0; first < cols; first += blockDim.x) {
    const int64_t col = first + threadIdx.x;
    CompensatedSum lane;
    if (col < cols)
      for (int64_t row = threadIdx.y; row < rows; row += blockDim.y) lane += term(row, col);
    float sum = lane.value();
    reduce_over_y<1>(&sum);
    if (col < cols && threadIdx.y == 0) finish(col, sum);
  }
  __syncthreads();
}

/// Describes the rows [begin, end) that a block sums, and the thread's columns in them.
struct RowChunk {
  int64_t r;       ///< replica
  int64_t g;       ///< group
  int64_t col;     ///< the thread's first column
  uint32_t begin;  ///< first row
  uint32_t end;    ///< past the last row
  bool inside;     ///< false beyond the last column

  /// Calls add(row) for this thread's rows; `add` must add to sums [kCount]. Then reduces over the block, so that
  /// `sums` holds the totals of the whole chunk.
  template <int kCount, class Add>
  __device__ void sum(float* sums, Add add) const {
    if (inside)
      for (uint32_t row = begin + threadIdx.y; row < end; row += blockDim.y) add(int64_t{row});
    reduce_over_y<kCount>(sums);
  }
};

/// Sums one chunk of rows of one tile of columns per block, into partial [replicas, groups, chunks, kSums, cols]. The
/// last block of a group adds up its chunks into the first, and the last of those calls reduction.finish(). They find
/// each other by counters [replicas, tiles, groups + 1].
template <int kWidth, class Reduction>
__global__ void __launch_bounds__(kThreads, 4)
    sum_row_chunks(RowShape shape, RowPartition partition, Reduction reduction, float* partial, uint32_t* counters) {
  constexpr int kSums = Reduction::kSums;
  const auto tiles = static_cast<uint32_t>(partition.tiles), chunks = static_cast<uint32_t>(partition.chunks);
  const auto rows = static_cast<uint32_t>(shape.rows), chunk_rows = static_cast<uint32_t>(partition.chunk_rows);
  const uint32_t tile = blockIdx.x % tiles, chunk = blockIdx.x / tiles, begin = chunk * chunk_rows;
  const uint32_t col = (tile * blockDim.x + threadIdx.x) * kWidth;
  const bool inside = col < shape.cols;
  const int64_t chunk_stride = kSums * shape.cols, group_stride = chunks * chunk_stride;
  const auto store = [&](float* to, const float* sums) {
    if (!inside || threadIdx.y > 0) return;
    for (int i = 0; i < kSums * kWidth; ++i) to[i / kWidth * shape.cols + i % kWidth] = sums[i];
  };
  for (int64_t r = blockIdx.z; r < shape.replicas; r += gridDim.z)
    for (int64_t g = blockIdx.y; g < shape.groups; g += gridDim.y) {
      float* const group = partial + (r * shape.groups + g) * group_stride + col;
      uint32_t* const counter = counters + (r * tiles + tile) * (shape.groups + 1);
      float sums[kSums * kWidth] = {};
      reduction.sum(RowChunk{r, g, col, begin, begin + chunk_rows < rows ? begin + chunk_rows : rows, inside}, sums);
      store(group + chunk * chunk_stride, sums);
      if (chunks > 1) {
        if (!is_last_block(counter + 1 + g, chunks)) continue;
        for (float& sum : sums) sum = 0.f;
        RowChunk{r, g, col, 0, chunks, inside}.sum<kSums * kWidth>(sums, [&](int64_t c) {
          for (int s = 0; s < kSums; ++s) {
            const auto more = Pack<kWidth>::load(group + c * chunk_stride + s * shape.cols);
            for (int lane = 0; lane < kWidth; ++lane) sums[s * kWidth + lane] += more[lane];
          }
        });
        store(group, sums);
      }
      if (shape.groups > 1 && !is_last_block(counter, static_cast<uint32_t>(shape.groups))) continue;
      __syncthreads();
      if (inside && threadIdx.y < kWidth)
        reduction.finish(r, col + threadIdx.y,
                         RowTotals{group - g * group_stride + threadIdx.y, group_stride, shape.cols});
    }
}

/// Returns the floats that sum_rows() occupies at the start of the context's workspace.
template <class Reduction>
int64_t partial_row_sums(const RowShape& shape) {
  return shape.replicas * shape.groups * RowPartition(shape).chunks * Reduction::kSums * shape.cols;
}

/// Queues Reduction::kSums sums over the rows of each column, as one launch. A thread takes kWidth columns; 4 requires
/// shape.may_pack and whole packs. `reduction` must have two methods:
///   sum(chunk, sums)        sums a RowChunk into the zeroed sums [kSums, kWidth]; all threads call it
///   finish(r, col, totals)  receives the RowTotals of a column; one thread per column calls it
template <int kWidth = 1, class Reduction>
void sum_rows(Context& context, const RowShape& shape, const Reduction& reduction) {
  if (shape.replicas == 0 || shape.cols == 0) return;
  check_count(std::max(shape.rows, shape.cols));
  const RowPartition partition(shape, kWidth);
  launch_kernel(context, sum_row_chunks<kWidth, Reduction>, partition.grid(shape), partition.block(), shape, partition,
                reduction, context.scratch_of<float>(partial_row_sums<Reduction>(shape)),
                context.counters(shape.replicas * partition.tiles * (shape.groups + 1)));
}

}  // namespace agon::cuda
