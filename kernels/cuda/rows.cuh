#pragma once

// Deterministic sums over the rows of [replicas, groups, rows, cols]. The order depends only on the shape: each thread
// sums a few rows in float, a block reduces its threads as a tree, and chunks of rows are added in order in double.

#include "kernels/cuda/launch.cuh"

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

/// Gives access to the partial sums of one replica.
template <int kSums>
struct RowTotals {
  const double* partial;  ///< [groups, chunks, kSums, cols]
  int64_t chunks;         ///< partial sums per group
  int64_t cols;           ///< columns

  /// Returns sum number `sum` of a group's column, adding its chunks in order.
  AGON_DEVICE_INLINE double of(int64_t group, int64_t col, int sum) const {
    double total = 0;
    for (int64_t c = 0; c < chunks; ++c) total += partial[((group * chunks + c) * kSums + sum) * cols + col];
    return total;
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

/// Writes each chunk's sums to partial [replicas, groups, chunks, kSums, cols].
template <class Add>
__global__ void __launch_bounds__(kThreads)
    sum_row_chunks(RowShape shape, int64_t tiles, int64_t chunk_rows, Add add, double* partial) {
  const int64_t tile = blockIdx.x % tiles, chunk = blockIdx.x / tiles, chunks = gridDim.x / tiles;
  const int64_t col = tile * blockDim.x + threadIdx.x, begin = chunk * chunk_rows;
  const int64_t end = begin + chunk_rows < shape.rows ? begin + chunk_rows : shape.rows;
  for (int64_t r = blockIdx.z; r < shape.replicas; r += gridDim.z)
    for (int64_t g = blockIdx.y; g < shape.groups; g += gridDim.y) {
      float sums[Add::kSums] = {};
      if (col < shape.cols)
        for (int64_t row = begin + threadIdx.y; row < end; row += blockDim.y) add.add(r, g, row, col, sums);
      reduce_over_y<Add::kSums>(sums);
      if (threadIdx.y != 0 || col >= shape.cols) continue;
      double* to = partial + ((r * shape.groups + g) * chunks + chunk) * Add::kSums * shape.cols + col;
      for (int s = 0; s < Add::kSums; ++s) to[s * shape.cols] = static_cast<double>(sums[s]);
    }
}

/// Passes each column's totals to `finalize`.
template <int kSums, class Finalize>
struct FinalizeRows {
  RowShape shape;
  int64_t chunks;
  const double* partial;
  Finalize finalize;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t col) const {
    finalize(r, col, RowTotals<kSums>{partial + r * shape.groups * chunks * kSums * shape.cols, chunks, shape.cols});
  }
};

/// Queues Add::kSums sums over rows. add.add(r, g, row, col, sums) accumulates one element; afterwards finalize(r, col,
/// totals) runs once per column. The partial sums occupy the start of the context's workspace.
template <class Add, class Finalize>
void sum_rows(Context& context, const RowShape& shape, const Add& add, const Finalize& finalize) {
  if (shape.replicas == 0 || shape.cols == 0) return;
  constexpr int kSums = Add::kSums;
  const RowPartition partition(shape);
  double* partial = context.scratch_of<double>(shape.replicas * shape.groups * partition.chunks * kSums * shape.cols);
  launch_kernel(context, sum_row_chunks<Add>, partition.grid(shape), partition.block(), shape, partition.tiles,
                partition.chunk_rows, add, partial);
  launch_each_index(context, shape.replicas, shape.cols,
                    FinalizeRows<kSums, Finalize>{shape, partition.chunks, partial, finalize});
}

}  // namespace agon::cuda
