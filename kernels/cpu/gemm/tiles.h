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
constexpr int64_t kPerWord = sizeof(float) / sizeof(T);  // NOLINT(bugprone-sizeof-expression): T may be float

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
#if AGON_TILES > 128  // NEON's FMA has no memory operand
  asm("" : "+v"(v));
#endif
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
void start(Vector (&sum)[M][N], float* const* to, bool accumulate, Lanes last) {
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) AGON_UNROLL for (unsigned j = 0; j < N; ++j) sum[i][j] = zero();
  if (!accumulate) return;
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    AGON_UNROLL for (unsigned j = 0; j + 1 < N; ++j) sum[i][j] = load(to[i] + j * kVector);
    sum[i][N - 1] = load(last, to[i] + (N - 1) * kVector);
  }
}

/// Stores a tile's accumulators.
template <int M, int N>
void store(const Vector (&sum)[M][N], float* const* to, Lanes last) {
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

/// Works like add_outer() for floats, and keeps each sum in its register. In an unrolled loop, GCC would move the sums
/// around and spill them.
template <int M, int N, class Factor>
[[gnu::always_inline]] inline void add_outer_in_place(Vector (&sum)[M][N], const Vector (&b)[N], Factor factor) {
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) {
    const Vector a = factor(i);
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
#if AGON_TILES > 128
      asm volatile("vfmadd231ps %2, %1, %0" : "+v"(sum[i][j]) : "v"(a), "v"(b[j]));
#else
      sum[i][j] = fmadd(a, b[j], sum[i][j]);
#endif
    }
  }
}

/// Hides a pointer's value from the compiler, which then addresses relative to it without an index register. On Intel
/// processors, an FMA with an indexed memory operand takes two issue slots instead of one.
template <class T>
T* opaque(T* pointer) {
  asm("" : "+r"(pointer));
  return pointer;
}

/// Multiplies M windows by a panel of weights [rows, words, N kVector] whose rows are `panel_row` floats apart, and
/// calls finish(sums) before it stores them:
///   to[i][c] (+)= sum over u < rows, d < words of source[i][u * row_stride + d] * panel[u][d][c]
template <class T, int M, int N, class Finish>
[[gnu::noinline]] void window_tile(const T* const* source, int64_t rows, int64_t row_stride, int64_t words,
                                   const float* panel, int64_t panel_row, float* const* to, bool accumulate, Lanes last,
                                   const Finish& finish) {
  Vector sum[M][N];
  start(sum, to, accumulate, last);
  const T* a[M];
  AGON_UNROLL for (unsigned i = 0; i < M; ++i) a[i] = source[i];
  // Adds the outer product of one word of each window, at offset `at`, with the N vectors of weights at w.
  const auto step = [&](const float* w, int64_t at) __attribute__((always_inline)) {
    add_outer<T>(sum, w, [&](int i) { return broadcast_word(a[i] + at); });
  };
  const auto advance = [&](int64_t elements) __attribute__((always_inline)) {
    AGON_UNROLL for (unsigned i = 0; i < M; ++i) a[i] = opaque(a[i] + elements);
  };
  // With one vector per row, the broadcasts are memory operands of the FMAs, so the loop is unrolled instead of
  // indexed.
  const auto unrolled = [&]<int kSteps>() __attribute__((always_inline)) {
    for (int64_t u = 0; u < rows; ++u, panel += panel_row)
      for (const float *w = panel, *const end = panel + words * kVector; w != end;) {
        AGON_UNROLL for (unsigned d = 0; d < kSteps; ++d, w += kVector) step(w, d * kPerWord<T>);
        advance(w != end ? kSteps * kPerWord<T> : row_stride - (words - kSteps) * kPerWord<T>);
      }
  };
  if (N == 1 && words % 16 == 0) {
    unrolled.template operator()<16>();
  } else if (N == 1 && words % 4 == 0) {
    unrolled.template operator()<4>();
  } else {
    for (int64_t u = 0; u < rows; ++u, panel += panel_row) {
      int64_t at = u * row_stride;
      for (const float *w = panel, *const end = panel + words * N * kVector; w != end;
           w += N * kVector, at += kPerWord<T>)
        step(w, at);
    }
  }
  finish(sum);
  store(sum, to, last);
}

/// Holds the offsets of the two factors of an outer product, in words.
struct Factors {
  int64_t x;  ///< first of the values that are broadcast
  int64_t y;  ///< first of the N vectors
};

/// Sets how many entries of `factors` outer_tile() looks ahead to prefetch x. The array must have this many extra
/// entries.
constexpr int64_t kFactorsAhead = 6;

/// Sums `count` outer products of U rows of x, which have M words and are `line` apart, with N vectors of y:
///   to[(u * M + i) * ld + c] (+)= sum over t < count of x[factors[t].x + u * line + i] * y[factors[t].y + c]
template <class T, int M, int N, int U = 1>
[[gnu::noinline]] void outer_tile(const float* x, const float* y, const Factors* factors, int64_t count, float* to,
                                  int64_t ld, bool accumulate, Lanes last, int64_t line = 0) {
  Vector sum[U * M][N];
  float* row[U * M];
  AGON_UNROLL for (unsigned i = 0; i < U * M; ++i) row[i] = to + i * ld;
  start(sum, row, accumulate, last);
  for (const Factors* const end = factors + count; factors != end; ++factors) {
    const float* a[U];
    AGON_UNROLL for (unsigned u = 0; u < U; ++u) a[u] = opaque(u == 0 ? x + factors->x : a[u - 1] + line);
    if constexpr (U == 1) __builtin_prefetch(x + factors[kFactorsAhead].x + M - 1);
    add_outer<T>(sum, y + factors->y, [&](int i) { return broadcast_word(a[i / M] + i % M); });
  }
  store(sum, row, last);
}

}  // namespace agon::cpu

#endif
