#pragma once

// The bfloat16 storage type and its conversions on the host.

#include <cstdint>
#include <cstring>

namespace agon {

/// Holds the upper 16 bits of a float.
struct Bfloat16 {
  uint16_t bits;  ///< sign, 8 exponent bits, 7 mantissa bits
};

/// Rounds to the nearest bfloat16, ties to even.
inline Bfloat16 to_bfloat16(float value) {
  uint32_t bits;
  std::memcpy(&bits, &value, sizeof bits);
  if ((bits & 0x7fffffff) > 0x7f800000) return {static_cast<uint16_t>(bits >> 16 | 0x40)};  // NaN stays NaN
  return {static_cast<uint16_t>((bits + 0x7fff + (bits >> 16 & 1)) >> 16)};
}

/// Converts to float exactly.
inline float to_float(Bfloat16 value) {
  const uint32_t bits = static_cast<uint32_t>(value.bits) << 16;
  float result;
  std::memcpy(&result, &bits, sizeof result);
  return result;
}

}  // namespace agon
