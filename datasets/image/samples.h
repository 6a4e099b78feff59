#pragma once

// Reads the numbers that image files are made of.

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <string_view>

#include "datasets/dataset.h"

namespace agon {

/// Returns the unsigned integer in `size` bytes at `offset`. Bytes beyond the end of `bytes` count as zero.
inline uint64_t integer_at(std::string_view bytes, uint64_t offset, int size, std::endian order = std::endian::little) {
  uint64_t value = 0;
  for (int i = 0; i < size && offset + i < bytes.size(); ++i)
    value |= uint64_t{static_cast<uint8_t>(bytes[offset + i])} << 8 * (order == std::endian::little ? i : size - 1 - i);
  return value;
}

/// Describes how one sample (one channel of one pixel) is stored.
struct SampleType {
  enum Kind { kUnsigned, kSigned, kFloat };
  Kind kind = kUnsigned;
  int bits = 8;

  bool operator==(const SampleType&) const = default;

  /// Returns true if for_each_sample() can read this type.
  bool is_supported() const {
    if (bits == 16 || bits == 32 || bits == 64) return true;
    return kind == kUnsigned ? bits >= 1 && bits < 16 : kind == kSigned && bits == 8;
  }
  /// Returns Frame::range for samples that are multiplied by `slope` and shifted by `intercept`.
  Window range(double slope = 1, double intercept = 0) const {
    if (kind == kFloat) return {};
    const double low = kind == kSigned ? -std::ldexp(1.0, bits - 1) : 0, high = low + std::ldexp(1.0, bits) - 1;
    return {std::min(low * slope, high * slope) + intercept, std::max(low * slope, high * slope) + intercept};
  }
};

/// Lists the directions in a patient: toward the left, right, posterior, anterior, superior and inferior.
constexpr std::string_view kDirections = "LRPASI";

/// Returns the index into kDirections that is closest to a vector in DICOM's coordinates (LPS); -1 if it is zero.
inline int closest_direction(const std::array<double, 3>& vector) {
  const auto longest = std::ranges::max_element(vector, {}, [](double value) { return std::abs(value); });
  return std::abs(*longest) > 0 ? static_cast<int>(2 * (longest - vector.begin()) + (*longest < 0)) : -1;
}

/// Returns an image's orientation in the patient as two letters, such as "LP". `right` and `down` are indices into
/// kDirections for the directions of its x and y axes. Returns an empty string if either index is out of range.
inline std::string orientation_text(int right, int down) {
  if (std::min(right, down) < 0 || std::max(right, down) >= std::ssize(kDirections)) return {};
  return {kDirections[right], kDirections[down]};
}

/// Converts an IEEE 754 half-precision number.
inline double from_float16(uint16_t bits) {
  const int exponent = bits >> 10 & 31, fraction = bits & 1023;
  double value = exponent == 0 ? std::ldexp(fraction, -24) : std::ldexp(fraction + 1024, exponent - 25);
  if (exponent == 31) value = fraction == 0 ? INFINITY : NAN;
  return bits >> 15 ? -value : value;
}

/// Calls use(index, value) for `count` samples in this machine's byte order. Samples that do not fill whole bytes are
/// packed, most significant bit first.
template <class Use>
void for_each_sample(const void* data, SampleType type, int64_t count, Use use) {
  const auto* bytes = static_cast<const uint8_t*>(data);
  const auto read_as = [&](auto sample) {
    for (int64_t i = 0; i < count; ++i) {
      std::memcpy(&sample, bytes + i * sizeof sample, sizeof sample);
      use(i, static_cast<double>(sample));
    }
  };
  const bool is_signed = type.kind == SampleType::kSigned;
  if (type.kind == SampleType::kFloat) {
    if (type.bits != 16) return type.bits == 32 ? read_as(float{}) : read_as(double{});
    for (int64_t i = 0; i < count; ++i)
      use(i, from_float16(static_cast<uint16_t>(bytes[2 * i] | bytes[2 * i + 1] << 8)));
    return;
  }
  if (type.bits == 8) return is_signed ? read_as(int8_t{}) : read_as(uint8_t{});
  if (type.bits == 16) return is_signed ? read_as(int16_t{}) : read_as(uint16_t{});
  if (type.bits == 32) return is_signed ? read_as(int32_t{}) : read_as(uint32_t{});
  if (type.bits == 64) return is_signed ? read_as(int64_t{}) : read_as(uint64_t{});
  // Packed samples: `pending` is a bit buffer, whose lowest `available` bits have not been used yet.
  uint32_t pending = 0;
  for (int64_t i = 0, available = 0; i < count; ++i) {
    for (; available < type.bits; available += 8) pending = pending << 8 | *bytes++;
    available -= type.bits;
    use(i, static_cast<double>(pending >> available & ((1u << type.bits) - 1)));
  }
}

}  // namespace agon
