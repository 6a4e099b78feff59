// Lossy compression: bfloat16, stochastic rounding, int8 quantization and top-k sparsification.
#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels/common/bfloat16.h"
#include "kernels/common/formulas.h"
#include "kernels/common/packing.h"
#include "kernels/common/philox.h"
#include "kernels/common/top_k.h"
#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

using Codec = ops::Compress::Codec;

/// Returns max |x| / 127.
float int8_step(const float* x, int64_t count) {
  float largest = 0.f;
  for (int64_t i = 0; i < count; ++i) largest = formulas::larger(largest, formulas::absolute(x[i]));
  return largest / 127.f;
}

/// Rounds to multiples of int8_step(). Negative zero becomes +0, as in a round trip through integers.
void round_to_int8(const float* from, float* to, int64_t count) {
  const float step = int8_step(from, count);
  for (int64_t i = 0; i < count; ++i)
    to[i] = step > 0.f ? (std::nearbyint(from[i] / step) + 0.f) * step : 0.f * from[i] + 0.f;
}

/// Keeps the `keep` values of largest magnitude and zeroes the rest. `to` may alias `from`.
void keep_largest(const float* from, float* to, int64_t count, int64_t keep) {
  const std::vector<int32_t> indices = top_k_indices(from, count, keep);
  std::vector<float> kept;
  for (int32_t index : indices) kept.push_back(from[index]);
  std::fill_n(to, count, 0.f);
  for (size_t i = 0; i < indices.size(); ++i) to[indices[i]] = kept[i];
}

/// Rounds x [count] stochastically to bfloat16. `first` is the index of x[0] in its array, which selects the random
/// bits.
void round_stochastic(const RandomWords& words, int64_t first, float* x, int64_t count) {
  PhiloxBlock block{};
  for (int64_t i = first; i < first + count; ++i) {
    if (i == first || i % 8 == 0) block = words.block(static_cast<uint32_t>(i / 8));
    x[i - first] = formulas::bfloat16_stochastic(x[i - first], block.word, i);
  }
}

/// Compresses one row and decompresses it again. `to` may alias `from`.
void round_trip(const ops::Compress& op, const float* from, float* to) {
  switch (op.codec) {
    case Codec::kBf16:
      round_to_bfloat16(from, to, op.cols);
      break;
    case Codec::kBf16Stochastic:
      break;  // handled in enqueue()
    case Codec::kInt8:
      round_to_int8(from, to, op.cols);
      break;
    case Codec::kTopK:
      keep_largest(from, to, op.cols, op.keep);
      break;
  }
}

/// Encodes one row x [cols] in the layout of ops::Compress::packed.
void pack_row(const ops::Compress& op, const float* x, std::byte* to) {
  if (op.codec == Codec::kInt8) {
    const float step = int8_step(x, op.cols);
    packing::store(to, step);
    for (int64_t i = 0; i < op.cols; ++i) packing::store(to + 4 + i, packing::int8_level(x[i], step));
  } else if (op.codec == Codec::kTopK) {
    for (const int32_t index : top_k_indices(x, op.cols, op.keep)) {
      packing::store(to, index);
      packing::store(to + 4, x[index]);
      to += 8;
    }
  } else {
    for (int64_t i = 0; i < op.cols; ++i) packing::store(to + 2 * i, to_bfloat16(x[i]));
  }
}

void unpack_row(Codec codec, const std::byte* from, int64_t cols, int64_t keep, float* x) {
  if (codec == Codec::kTopK) std::fill_n(x, cols, 0.f);
  for (int64_t i = 0; i < (codec == Codec::kTopK ? keep : cols); ++i) packing::unpack(codec, from, i, x, cols);
}

}  // namespace

void enqueue(Stream& stream, const ops::Compress& op) {
  if (op.codec == Codec::kBf16Stochastic)
    return each_element(stream, op.replicas, op.rows * op.cols, /*intra_op=*/true,
                        [op](int64_t r, int64_t begin, int64_t end) {
                          round_stochastic(RandomWords(op.key, 0), begin, op.x.at(r) + begin, end - begin);
                        });
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                for (int64_t row = 0; row < op.rows; ++row) {
                  float* const x = op.x.at(r) + row * op.cols;
                  if (op.packed)
                    pack_row(op, x, op.packed + (r * op.rows + row) * packing::row_bytes(op.codec, op.cols, op.keep));
                  else
                    round_trip(op, x, x);
                }
              }});
}

void enqueue(Stream& stream, const ops::Decompress& op) {
  stream.add({1, 1, /*cross_replica=*/false, [op](int64_t, int64_t) {
                for (int64_t row = 0; row < op.rows; ++row)
                  unpack_row(op.codec, op.packed + row * packing::row_bytes(op.codec, op.cols, op.keep), op.cols,
                             op.keep, op.x + row * op.cols);
              }});
}

}  // namespace agon::cpu
