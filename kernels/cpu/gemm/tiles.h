#pragma once

// Register-tiled GEMM microkernels: a tile of the output stays in registers during its reduction. The reduction runs
// over 32-bit words, each holding one float or a pair of bfloat16.

#include <cstdint>
#include <cstring>

#include "kernels/cpu/bfloat16.h"
#include "kernels/cpu/vector.h"

#if AGON_TILES

namespace agon::cpu {

/// Counts the elements of T (float or Bfloat16) in a 32-bit word.
template <class T>
constexpr int64_t kPerWord = sizeof(float) / sizeof(T);

/// Returns sum + a * b; for bf16, each lane adds the dot product of a pair.
template <class T>
Vector multiply_add(Vector sum, Vector a, Vector b) {
  if constexpr (sizeof(T) == sizeof(float)) return fmadd(a, b, sum);
#if defined(__AVX512BF16__)
  else
    return _mm512_dpbf16_ps(sum, reinterpret_cast<__m512bh>(a), reinterpret_cast<__m512bh>(b));
#endif
}

/// Broadcasts a 32-bit word to all lanes.
inline Vector broadcast_word(const void* from) {
  float word;
  std::memcpy(&word, from, sizeof word);
  return splat(word);
}

/// Loads a vector and pins it to a register; otherwise the compiler would reload it for every FMA.
inline Vector load_to_register(const float* from) {
  Vector v = load(from);
  asm("" : "+v"(v));
  return v;
}

/// Loads a vector of words from consecutive floats, converting them to T.
template <class T>
Vector load_words(const float* from) {
#if defined(__AVX512BF16__)
  if constexpr (kPerWord<T> == 2)
    return reinterpret_cast<__m512>(_mm512_cvtne2ps_pbh(load(from + kVector), load(from)));
#endif
  return load(from);
}

/// Unrolls a loop so that accumulators stay in registers. Use an unsigned counter: sanitizers check signed ones for
/// overflow, which prevents unrolling.
#define AGON_UNROLL _Pragma("GCC unroll 32")

/// Initializes a tile's accumulators with zero, or from `to` if `accumulate`. `last` masks the last vector of each row.
template <int M, int N>
void start(Vector (&sum)[M][N], float* const (&to)[M], bool accumulate, Lanes last) {
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) AGON_UNROLL for (unsigned j = 0; j < N; ++j) sum[i][j] = zero();
  if (!accumulate) return;
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    AGON_UNROLL for (unsigned j = 0; j + 1 < N; ++j) sum[i][j] = load(to[i] + j * kVector);
    sum[i][N - 1] = load(last, to[i] + (N - 1) * kVector);
  }
}

/// Stores a tile's accumulators.
template <int M, int N>
void store(const Vector (&sum)[M][N], float* const (&to)[M], Lanes last) {
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    AGON_UNROLL for (unsigned j = 0; j + 1 < N; ++j) store(to[i] + j * kVector, sum[i][j]);
    store(to[i] + (N - 1) * kVector, last, sum[i][N - 1]);
  }
}

/// Adds an outer product: sum[i][j] += factor(i) * row[j].
template <class T, int M, int N, class Factor>
void add_outer(Vector (&sum)[M][N], const Vector (&row)[N], Factor factor) {
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    const Vector a = factor(i);
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) sum[i][j] = multiply_add<T>(sum[i][j], a, row[j]);
  }
}
/// Adds an outer product with a row that is in memory.
template <class T, int M, int N, class Factor>
void add_outer(Vector (&sum)[M][N], const float* row, Factor factor) {
  Vector b[N];
  AGON_UNROLL for (unsigned j = 0; j < N; ++j) b[j] = load_to_register(row + j * kVector);
  add_outer<T>(sum, b, factor);
}

/// Multiplies M windows by a panel of weights [rows, words, N kVector] whose rows are `panel_row` floats apart:
///   to[i][c] (+)= sum over u < rows, d < words of source[i][u * row_stride + d] * panel[u][d][c]
template <class T, int M, int N>
void window_tile(const T* const (&source)[M], int64_t rows, int64_t row_stride, int64_t words, const float* panel,
                 int64_t panel_row, float* const (&to)[M], bool accumulate, Lanes last) {
  Vector sum[M][N];
  start(sum, to, accumulate, last);
  for (int64_t u = 0; u < rows; ++u, panel += panel_row) {
    const T* a[M];
    AGON_UNROLL for (unsigned i = 0; i < M; ++i) a[i] = source[i] + u * row_stride;
    const float* w = panel;
    for (int64_t d = 0; d < words; ++d, w += N * kVector)
      add_outer<T>(sum, w, [&](int i) { return broadcast_word(a[i] + d * kPerWord<T>); });
  }
  store(sum, to, last);
}

/// Sums the outer products of rows of x (M words each) with the rows of a panel y [count, N kVector]:
///   to[i * ld + c] (+)= sum over t < count of x[offsets[t] + i] * y[t][c]
template <class T, int M, int N>
void outer_tile(const float* x, const int64_t* offsets, int64_t count, const float* y, float* to, int64_t ld,
                bool accumulate, Lanes last) {
  constexpr int64_t kAhead = 16;  // prefetches the next tiles' words, which the hardware misses
  Vector sum[M][N];
  float* row[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) row[i] = to + i * ld;
  start(sum, row, accumulate, last);
  for (int64_t t = 0; t < count; ++t, y += N * kVector) {
    const float* const a = x + offsets[t];
    _mm_prefetch(a + kAhead, _MM_HINT_T0);
    add_outer<T>(sum, y, [&](int i) { return broadcast_word(a + i); });
  }
  store(sum, row, last);
}

}  // namespace agon::cpu

#endif
