// The loops of this file are written so that the compiler vectorizes them.
#include "datasets/image/pixels.h"

#include <algorithm>
#include <bit>

// Clang 22 does not instantiate the templates that clones of a function use.
#if defined(__x86_64__) && !defined(__clang__)
#define AGON_WITH_AVX2 [[gnu::target_clones("avx2", "default")]]
#else
#define AGON_WITH_AVX2
#endif

namespace agon {
namespace {

/// Copies the matrix `from` [rows, columns] `to` [columns, rows]. RGB has its own loops, which become byte shuffles.
template <class T>
[[gnu::always_inline]] inline void transpose_image(const T* __restrict from, int64_t rows, int64_t columns,
                                                   T* __restrict to) {
  if (rows == 1 || columns == 1) {
    std::copy_n(from, rows * columns, to);
  } else if (columns == 3) {
    for (int64_t r = 0; r < rows; ++r) {
      to[r] = from[3 * r];
      to[rows + r] = from[3 * r + 1];
      to[2 * rows + r] = from[3 * r + 2];
    }
  } else if (rows == 3) {
    for (int64_t c = 0; c < columns; ++c) {
      to[3 * c] = from[c];
      to[3 * c + 1] = from[columns + c];
      to[3 * c + 2] = from[2 * columns + c];
    }
  } else {
    for (int64_t r = 0; r < rows; ++r)
      for (int64_t c = 0; c < columns; ++c) to[c * rows + r] = from[r * columns + c];
  }
}

}  // namespace

AGON_WITH_AVX2 bool to_pixels(std::span<const float> values, uint8_t* pixels) {
  // Magnitudes are compared as integers, which have the same order, and in which NaN is above infinity.
  constexpr int32_t kSign = INT32_MIN;
  constexpr int32_t kOne = 0x3f800000;
  constexpr int32_t kInfinity = 0x7f800000;
  int32_t largest = 0;
  for (size_t i = 0; i < values.size(); ++i) {
    const auto bits = std::bit_cast<int32_t>(values[i]);
    const int32_t magnitude = bits & ~kSign;
    largest = std::max(largest, magnitude);
    const auto clipped = std::bit_cast<float>(std::min(magnitude, kOne) | (bits & kSign));
    // This is lround(x) for x = (clipped + 1) * 127.5. Doubling x is exact, whereas adding 0.5 would round.
    pixels[i] = static_cast<uint8_t>((static_cast<int32_t>((clipped + 1) * 255) + 1) >> 1);
  }
  return largest < kInfinity;
}

AGON_WITH_AVX2 void to_planar(const uint8_t* from, int64_t area, int64_t channels, uint8_t* to) {
  transpose_image(from, area, channels, to);
}

void to_planar(const float* from, int64_t area, int64_t channels, float* to) {
  transpose_image(from, area, channels, to);
}

AGON_WITH_AVX2 void to_interleaved(const uint8_t* from, int64_t area, int64_t channels, uint8_t* to) {
  transpose_image(from, channels, area, to);
}

void to_interleaved(const float* from, int64_t area, int64_t channels, float* to) {
  transpose_image(from, channels, area, to);
}

}  // namespace agon
