// Lossy compression in place: bfloat16, stochastic rounding, int8 quantization and top-k sparsification.
#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels/common/formulas.h"
#include "kernels/common/philox.h"
#include "kernels/common/top_k.h"
#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

using Codec = ops::Compress::Codec;

/// Rounds to multiples of max |x| / 127. Negative zero becomes +0, as in a round trip through integers.
void round_to_int8(const float* from, float* to, int64_t count) {
  float largest = 0.f;
  for (int64_t i = 0; i < count; ++i) largest = formulas::larger(largest, formulas::absolute(from[i]));
  const float step = largest / 127.f;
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

void round_stochastic(const RandomWords& words, int64_t first, float* x, int64_t count) {
  PhiloxBlock block{};
  for (int64_t i = first; i < first + count; ++i) {
    if (i == first || i % 8 == 0) block = words.block(static_cast<uint32_t>(i / 8));
    x[i - first] = formulas::bfloat16_stochastic(x[i - first], block.word, i);
  }
}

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

}  // namespace

void enqueue(Stream& stream, const ops::Compress& op) {
  if (op.codec == Codec::kBf16Stochastic)
    return each_element(stream, op.replicas, op.rows * op.cols, /*split=*/true,
                        [op](int64_t r, int64_t begin, int64_t end) {
                          round_stochastic(RandomWords(op.key, 0), op.first + begin, op.x.at(r) + begin, end - begin);
                        });
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                for (int64_t row = 0; row < op.rows; ++row) {
                  float* x = op.x.at(r) + row * op.cols;
                  if (!op.error) {
                    round_trip(op, x, x);
                    continue;
                  }
                  float* error = op.error.at(r) + row * op.cols;
                  for (int64_t i = 0; i < op.cols; ++i) error[i] += x[i];  // error feedback
                  round_trip(op, error, x);
                  for (int64_t i = 0; i < op.cols; ++i) error[i] -= x[i];
                }
              }});
}

}  // namespace agon::cpu
