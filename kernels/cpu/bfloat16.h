#pragma once

// Vectorized conversion to bfloat16, and detection of bf16 instructions.

#include <cstdint>
#include <cstring>

#include "kernels/common/bfloat16.h"

#if defined(__AVX512F__)
#include <immintrin.h>
#endif

namespace agon::cpu {

using agon::to_bfloat16;

#if defined(__AVX512BF16__)
/// Returns true if this processor supports AVX512-BF16.
inline bool has_avx512_bf16() { return __builtin_cpu_supports("avx512bf16"); }
#endif

/// Returns true if a bf16 dot product instruction is as fast as an fp32 FMA, as on AMD processors with AVX512-BF16. On
/// Intel's it is four times slower, but most of those have AMX (gemm/amx.h).
inline bool has_fast_bf16() {
#if defined(__AVX512BF16__)
  return has_avx512_bf16() && !__builtin_cpu_is("intel");
#else
  return false;
#endif
}

/// Converts `count` floats to bfloat16.
inline void to_bfloat16(const float* from, Bfloat16* to, int64_t count) {
  int64_t i = 0;
#if defined(__AVX512BF16__)
  for (; has_avx512_bf16() && i + 32 <= count; i += 32) {
    const __m512bh rounded = _mm512_cvtne2ps_pbh(_mm512_loadu_ps(from + i + 16), _mm512_loadu_ps(from + i));
    std::memcpy(to + i, &rounded, sizeof rounded);
  }
#endif
  for (; i < count; ++i) to[i] = to_bfloat16(from[i]);
}

/// Rounds `count` floats to bfloat16 precision but stores them as floats, for processors without fast bf16 arithmetic.
inline void round_to_bfloat16(const float* from, float* to, int64_t count) {
  int64_t i = 0;
#if defined(__AVX512F__)
  const __m512i upper = _mm512_set1_epi32(static_cast<int>(0xffff0000)), half = _mm512_set1_epi32(0x7fff);
  for (; i + 16 <= count; i += 16) {  // vectorized to_bfloat16(); the native instruction flushes denormals
    const __m512i bits = _mm512_loadu_si512(from + i);
    const __m512i odd = _mm512_and_si512(_mm512_maskz_srli_epi32(0xffff, bits, 16), _mm512_set1_epi32(1));
    const __m512i rounded = _mm512_add_epi32(bits, _mm512_add_epi32(half, odd));
    const __m512 values = _mm512_castsi512_ps(bits);
    const __mmask16 nan = _mm512_cmp_ps_mask(values, values, _CMP_UNORD_Q);
    const __m512i kept = _mm512_mask_or_epi32(rounded, nan, bits, _mm512_set1_epi32(0x400000));
    _mm512_storeu_si512(to + i, _mm512_and_si512(kept, upper));
  }
#endif
  for (; i < count; ++i) to[i] = to_float(to_bfloat16(from[i]));
}

}  // namespace agon::cpu
