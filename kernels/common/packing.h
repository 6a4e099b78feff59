#pragma once

// The layout of compressed messages (ops::Compress::packed), for all devices.

#include <bit>
#include <cmath>
#include <cstring>

#include "kernels/common/formulas.h"
#include "kernels/ops.h"

namespace agon::packing {

/// Returns the bytes of one packed row of `cols` values (see ops::Compress::packed).
AGON_DEVICE_INLINE int64_t row_bytes(ops::Compress::Codec codec, int64_t cols, int64_t keep) {
  if (codec == ops::Compress::Codec::kInt8) return 4 + cols;  // a float step, and an int8 per value
  if (codec == ops::Compress::Codec::kTopK) return 8 * keep;  // an int32 index and a float per kept value
  return 2 * cols;                                            // a bfloat16 per value
}

/// Writes a value to an address of any alignment.
template <class T>
AGON_DEVICE_INLINE void store(std::byte* to, T value) {
  memcpy(to, &value, sizeof(T));
}

/// Reads a value from an address of any alignment.
template <class T>
AGON_DEVICE_INLINE T load(const std::byte* from) {
  T value;
  memcpy(&value, from, sizeof(T));
  return value;
}

/// Returns round(value / step), clamped to [-127, 127]. Returns 0 if `step` is not positive or the quotient is NaN.
AGON_DEVICE_INLINE int8_t int8_level(float value, float step) {
  const float level = step > 0.f ? rintf(value / step) : 0.f;
  return static_cast<int8_t>(level > 127.f ? 127.f : level >= -127.f ? level : level < -127.f ? -127.f : 0.f);
}

/// Decodes entry `i` of a packed row into x [cols]. Entry i is value i or, with kTopK, the i-th pair of an index and a
/// value.
AGON_DEVICE_INLINE void unpack(ops::Compress::Codec codec, const std::byte* row, int64_t i, float* x, int64_t cols) {
  if (codec == ops::Compress::Codec::kInt8) {
    x[i] = static_cast<float>(load<int8_t>(row + 4 + i)) * load<float>(row);
  } else if (codec == ops::Compress::Codec::kTopK) {
    const int64_t index = load<uint32_t>(row + 8 * i);
    // The sender is untrusted. An index outside the row becomes a NaN, for which screening drops the message.
    x[index < cols ? index : cols - 1] =
        index < cols ? load<float>(row + 8 * i + 4) : std::bit_cast<float>(0x7fc00000u);
  } else {
    x[i] = std::bit_cast<float>(uint32_t{load<uint16_t>(row + 2 * i)} << 16);
  }
}

}  // namespace agon::packing
