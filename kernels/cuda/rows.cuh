#pragma once

// Deterministic sums over the rows of [replicas, groups, rows, cols]. The order depends only on the shape: each thread
// sums a few rows, a block reduces its threads as a tree, and chunks of rows are added in order, with compensation.

#include "kernels/cuda/compensated_sum.cuh"
#include "kernels/cuda/last_block.cuh"

namespace agon::cuda {

/// Describes a tensor [replicas, groups, rows, cols].
struct RowShape {
  int64_t replicas;  ///< R
  int64_t groups;    ///< separate sums per replica
  int64_t rows;      ///< length of each sum
  int64_t cols;      ///< columns
};

/// Partitions a shape into blocks of `width` columns x `depth` threads. Each thread sums up to kRowsPerThread rows.
struct RowPartition {
  static constexpr int64_t kRowsPerThread = 32;
  int64_t width = 1;   ///< blockDim.x
  int64_t depth;       ///< blockDim.y
  int64_t chunk_rows;  ///< rows per block
  int64_t chunks;      ///< blocks along the rows
  int64_t tiles;       ///< blocks along the columns

  explicit RowPartition(const RowShape& shape) {
    while (width < shape.cols && width < 32) width *= 2;
    depth = kThreads / width;
    chunk_rows = depth * kRowsPerThread;
    chunks = shape.rows > chunk_rows ? ceil_div(shape.rows, chunk_rows) : 1;
    tiles = ceil_div(shape.cols, width);
  }
  /// Returns the grid: tiles and chunks along x, groups along y, replicas along z.
  dim3 grid(const RowShape& shape) const {
    return dim3(static_cast<unsigned>(tiles * chunks), grid_rows(shape.groups), grid_rows(shape.replicas));
  }
  /// Returns the block size.
  dim3 block() const { return dim3(static_cast<unsigned>(width), static_cast<unsigned>(depth)); }
};

/// Gives access to the partial sums of one column of one replica.
template <int kSums>
struct RowTotals {
  const float* partial;  ///< [groups, chunks, kSums, cols], from this column on
  int64_t chunks;        ///< partial sums per group
  int64_t cols;          ///< columns

  /// Returns sum number `sum` of one chunk of a group.
  AGON_DEVICE_INLINE float of_chunk(int64_t group, int64_t chunk, int sum) const {
    return partial[((group * chunks + chunk) * kSums + sum) * cols];
  }
  /// Returns sum number `sum` of a group, adding its chunks in order.
  AGON_DEVICE_INLINE float of(int64_t group, int sum) const {
    CompensatedSum total;
    for (int64_t c = 0; c < chunks; ++c) total += of_chunk(group, c, sum);
    return total.value();
  }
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

/// Describes the rows [begin, end) of one column that a block sums.
struct RowChunk {
  int64_t r;      ///< replica
  int64_t g;      ///< group
  int64_t col;    ///< the thread's column
  int64_t begin;  ///< first row
  int64_t end;    ///< past the last row
  bool inside;    ///< false beyond the last column

  /// Calls add(row) for this thread's rows; `add` must add to sums [kSums]. Then reduces over the block, so that `sums`
  /// holds the totals of the whole chunk.
  template <int kSums, class Add>
  __device__ void sum(float* sums, Add add) const {
    if (inside)
      for (int64_t row = begin + threadIdx.y; row < end; row += blockDim.y) add(row);
    reduce_over_y<kSums>(sums);
  }
};

/// Sums one chunk of rows of one tile of columns per block, into partial [replicas, groups, chunks, kSums, cols]. The
/// last block to finish a tile calls reduction.finish() for its columns; counters [replicas, tiles] identify that
/// block.
template <class Reduction>
__global__ void __launch_bounds__(kThreads)
    sum_row_chunks(RowShape shape, RowPartition partition, Reduction reduction, float* partial, uint32_t* counters) {
  constexpr int kSums = Reduction::kSums;
  const auto tiles = static_cast<uint32_t>(partition.tiles);
  const int64_t tile = blockIdx.x % tiles, chunk = blockIdx.x / tiles, chunks = partition.chunks;
  const int64_t col = tile * blockDim.x + threadIdx.x, begin = chunk * partition.chunk_rows;
  const int64_t end = begin + partition.chunk_rows < shape.rows ? begin + partition.chunk_rows : shape.rows;
  const auto blocks = static_cast<uint32_t>(chunks) * gridDim.y;
  const bool writes = threadIdx.y == 0 && col < shape.cols;
  for (int64_t r = blockIdx.z; r < shape.replicas; r += gridDim.z) {
    float* column = partial + r * shape.groups * chunks * kSums * shape.cols + col;
    for (int64_t g = blockIdx.y; g < shape.groups; g += gridDim.y) {
      float sums[kSums] = {};
      reduction.sum(RowChunk{r, g, col, begin, end, col < shape.cols}, sums);
      if (writes)
        for (int s = 0; s < kSums; ++s) column[((g * chunks + chunk) * kSums + s) * shape.cols] = sums[s];
    }
    if ((blocks == 1 || is_last_block(counters + r * tiles + tile, blocks)) && writes)
      reduction.finish(r, col, RowTotals<kSums>{column, chunks, shape.cols});
  }
}

/// Returns the floats that sum_rows() occupies at the start of the context's workspace.
template <class Reduction>
int64_t partial_row_sums(const RowShape& shape) {
  return shape.replicas * shape.groups * RowPartition(shape).chunks * Reduction::kSums * shape.cols;
}

/// Queues Reduction::kSums sums over the rows of each column, as one launch. `reduction` must have two methods:
///   sum(chunk, sums)        sums a RowChunk into the zeroed sums [kSums]; all threads call it
///   finish(r, col, totals)  receives the RowTotals of a column; one thread per column calls it
template <class Reduction>
void sum_rows(Context& context, const RowShape& shape, const Reduction& reduction) {
  if (shape.replicas == 0 || shape.cols == 0) return;
  const RowPartition partition(shape);
  launch_kernel(context, sum_row_chunks<Reduction>, partition.grid(shape), partition.block(), shape, partition,
                reduction, context.scratch_of<float>(partial_row_sums<Reduction>(shape)),
                context.counters(shape.replicas * partition.tiles));
}

}  // namespace agon::cuda
