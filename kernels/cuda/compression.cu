// Lossy compression: bfloat16, stochastic rounding, int8 quantization and top-k sparsification.
#include <bit>
#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/common/packing.h"
#include "kernels/common/philox.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// Gives access to one row of an ops::Compress. write() replaces an element by its decoded value, unless the row is
/// being packed into a message.
struct Row {
  float* x;
  int64_t cols;
  std::byte* packed;  // if set, the caller stores the encoded row here, and x is left unchanged

  __device__ Row(const ops::Compress& op, int64_t r, int64_t row)
      : x(op.x.at(r) + row * op.cols),
        cols(op.cols),
        packed(op.packed ? op.packed + (r * op.rows + row) * packing::row_bytes(op.codec, op.cols, op.keep) : nullptr) {
  }
  __device__ void write(int64_t i, float value) const {
    if (!packed) x[i] = value;
  }
};

/// Reduces `value` over the block and returns the result to every thread.
template <class T, class Combine>
__device__ T block_reduce(T value, Combine combine) {
  __shared__ T shared[kThreads];
  shared[threadIdx.x] = value;
  for (unsigned half = blockDim.x / 2; half > 0; half /= 2) {
    __syncthreads();
    if (threadIdx.x < half) shared[threadIdx.x] = combine(shared[threadIdx.x], shared[threadIdx.x + half]);
  }
  __syncthreads();
  const T result = shared[0];
  __syncthreads();  // before shared memory is reused
  return result;
}

/// Rounds to the nearest bfloat16, ties to even. NaN stays NaN.
__device__ float rounded_to_bf16(float value) {
  const uint32_t bits = std::bit_cast<uint32_t>(value);
  const bool is_nan = (bits & 0x7fffffffu) > 0x7f800000u;
  const uint32_t kept = is_nan ? bits | 0x400000u : bits + 0x7fffu + (bits >> 16 & 1u);
  return std::bit_cast<float>(kept & 0xffff0000u);
}

/// Quantizes a row to multiples of step = max |x| / 127, with all threads of the block. A packed row holds the step as
/// a float, and then one int8 for each value.
__device__ void compress_int8(const Row& row) {
  const auto larger = [](float a, float b) { return formulas::larger(a, b); };
  float largest = 0.f;
  for (int64_t i = threadIdx.x; i < row.cols; i += blockDim.x) largest = larger(largest, formulas::absolute(row.x[i]));
  const float step = block_reduce(largest, larger) / 127.f;
  if (row.packed && threadIdx.x == 0) packing::store(row.packed, step);
  for (int64_t i = threadIdx.x; i < row.cols; i += blockDim.x) {
    const float sent = row.x[i];
    if (row.packed) packing::store(row.packed + 4 + i, packing::int8_level(sent, step));
    // Adding 0 turns -0 into +0, as a round trip through int8 would. Multiplying by 0 keeps a NaN.
    row.write(i, step > 0.f ? (rintf(sent / step) + 0.f) * step : 0.f * sent + 0.f);
  }
}

/// Returns the bits of |value|, which order like the magnitudes. NaN counts as infinite.
__device__ uint32_t magnitude(float value) {
  const uint32_t bits = std::bit_cast<uint32_t>(value) & 0x7fffffffu;
  return bits > 0x7f800000u ? 0x7f800000u : bits;
}

/// Counts the values of the row whose magnitude is at least `min_magnitude`.
__device__ int64_t count_from(const Row& row, uint32_t min_magnitude) {
  int64_t count = 0;
  for (int64_t i = threadIdx.x; i < row.cols; i += blockDim.x) count += magnitude(row.x[i]) >= min_magnitude ? 1 : 0;
  return block_reduce(count, [](int64_t a, int64_t b) { return a + b; });
}

/// Returns the sum of `value` over this thread and all earlier ones in the block.
__device__ int block_inclusive_scan(int value) {
  __shared__ int shared[kThreads];
  shared[threadIdx.x] = value;
  // Hillis-Steele scan: each round doubles the number of values in a thread's sum.
  for (unsigned distance = 1; distance < blockDim.x; distance *= 2) {
    __syncthreads();
    const int before = threadIdx.x >= distance ? shared[threadIdx.x - distance] : 0;
    __syncthreads();
    shared[threadIdx.x] += before;
  }
  const int sum = shared[threadIdx.x];
  __syncthreads();
  return sum;
}

/// Keeps the `keep` values of largest magnitude in a row, with all threads of the block. A packed row holds 8 bytes for
/// each kept value: its int32 index, and the float.
__device__ void compress_top_k(const Row& row, int64_t keep) {
  // Finds the keep-th largest magnitude by radix selection, from the highest bit down.
  uint32_t threshold = 0;
  for (int bit = 30; bit >= 0; --bit)
    if (count_from(row, threshold | 1u << bit) >= keep) threshold |= 1u << bit;
  // On ties at the threshold, the first values are kept.
  int64_t ties_to_keep = keep - count_from(row, threshold + 1);
  int64_t stored = 0;  // entries in row.packed
  // Each thread takes one value of each stretch of blockDim.x values. Prefix sums number the ties and the kept values.
  for (int64_t begin = 0; begin < row.cols; begin += blockDim.x) {
    const int64_t i = begin + threadIdx.x;
    const float value = i < row.cols ? row.x[i] : 0.f;
    const bool is_tie = i < row.cols && magnitude(value) == threshold;
    const int tie_number = block_inclusive_scan(is_tie ? 1 : 0);
    const bool kept = magnitude(value) > threshold || (is_tie && tie_number <= ties_to_keep);
    if (i < row.cols) row.write(i, kept ? value : 0.f);
    ties_to_keep -= block_reduce(is_tie ? 1 : 0, [](int a, int b) { return a + b; });
    if (!row.packed) continue;
    const int64_t entry = stored + block_inclusive_scan(kept ? 1 : 0) - 1;
    if (kept) {
      packing::store(row.packed + 8 * entry, static_cast<int32_t>(i));
      packing::store(row.packed + 8 * entry + 4, value);
    }
    stored += block_reduce(kept ? 1 : 0, [](int a, int b) { return a + b; });
  }
}

/// Compresses one row per block.
__global__ void __launch_bounds__(kThreads) compress(ops::Compress op) {
  using Codec = ops::Compress::Codec;
  for (int64_t r = blockIdx.y; r < op.replicas; r += gridDim.y) {
    const Row row(op, r, blockIdx.x);
    if (op.codec == Codec::kInt8)
      compress_int8(row);
    else
      compress_top_k(row, op.keep);
  }
}

/// Rounds one element to bfloat16. It needs no reduction over the row, so a long row can use many blocks.
struct CompressBf16 {
  ops::Compress op;
  __device__ void operator()(int64_t r, uint32_t i) const {
    const Row row(op, r, 0);
    const float sent = row.x[i];
    const float rounded = rounded_to_bf16(sent);
    if (row.packed)
      packing::store(row.packed + 2 * int64_t{i}, static_cast<uint16_t>(std::bit_cast<uint32_t>(rounded) >> 16));
    row.write(i, rounded);
  }
};

/// Rounds one element stochastically to bfloat16. One Philox block has the random bits for eight elements.
struct CompressStochastic {
  ops::Compress op;
  __device__ void operator()(int64_t r, uint32_t i) const {
    const PhiloxBlock block = RandomWords(op.key, 0).block(i / 8);
    float& x = op.x.at(r)[i];
    x = formulas::bfloat16_stochastic(x, block.word, i);
  }
};

/// Decodes entry i of a packed row.
struct DecompressEntry {
  ops::Decompress op;
  __device__ void operator()(int64_t row, uint32_t i) const {
    packing::unpack(op.codec, op.packed + row * packing::row_bytes(op.codec, op.cols, op.keep), i, op.x + row * op.cols,
                    op.cols);
  }
};

}  // namespace

void launch(Context& context, const ops::Compress& op) {
  if (op.codec == ops::Compress::Codec::kBf16Stochastic)
    return launch_each_index(context, op.replicas, op.rows * op.cols, CompressStochastic{op});
  if (op.codec == ops::Compress::Codec::kBf16)
    return launch_each_index(context, op.replicas, op.rows * op.cols, CompressBf16{op});
  if (op.replicas * op.rows * op.cols == 0) return;
  launch_kernel(context, compress, dim3(static_cast<unsigned>(op.rows), grid_rows(op.replicas)), dim3(kThreads), op);
}

void launch(Context& context, const ops::Decompress& op) {
  const bool is_sparse = op.codec == ops::Compress::Codec::kTopK;
  if (is_sparse) launch(context, ops::Fill{1, op.rows * op.cols, {op.x, 0}});
  launch_each_index(context, op.rows, is_sparse ? op.keep : op.cols, DecompressEntry{op});
}

}  // namespace agon::cuda
