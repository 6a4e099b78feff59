#pragma once

// tf32 rounding for the emulated cuBLAS and cuDNN.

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

}  // namespace cuda_emulation
