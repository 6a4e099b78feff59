#pragma once

// The rounding of tensor cores, for the emulated cuBLAS and cuDNN.

#include <bit>
#include <cstdint>

#include "control.h"

extern "C" cuda_emulation::Control* cuda_emulation_control();

namespace cuda_emulation {

/// Rounds to 10 mantissa bits, ties to even, on a GPU that has tf32.
inline float as_tf32(float value) {
  static const Control& control = *cuda_emulation_control();
  if (control.compute_capability < 80) return value;
  uint32_t bits = std::bit_cast<uint32_t>(value);
  bits = (bits + 0xfff + (bits >> 13 & 1)) & ~uint32_t{0x1fff};
  return std::bit_cast<float>(bits);
}

/// Rounds to half precision, with its range.
inline float as_fp16(float value) { return static_cast<float>(static_cast<_Float16>(value)); }

/// Rounds to 7 mantissa bits, ties to even.
inline float as_bf16(float value) {
  const auto bits = std::bit_cast<uint32_t>(value);
  return std::bit_cast<float>((bits + 0x7fff + (bits >> 16 & 1)) & 0xffff0000);
}

}  // namespace cuda_emulation
