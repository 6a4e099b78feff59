// Rounds floats to 8-bit pixels, and converts images between their two memory layouts.
#pragma once

#include <cstdint>
#include <span>

namespace agon {

/// Maps `values` from [-1, 1] to the nearest 8-bit `pixels`, and clips those beyond. Returns false if a value is NaN or
/// infinite.
bool to_pixels(std::span<const float> values, uint8_t* pixels);

/// Maps an 8-bit pixel to [-1, 1].
inline float from_pixel(uint8_t pixel) { return static_cast<float>(pixel) / 127.5f - 1; }

/// Copies an image `from` [area, channels] `to` [channels, area]. The two must not overlap.
void to_planar(const uint8_t* from, int64_t area, int64_t channels, uint8_t* to);
void to_planar(const float* from, int64_t area, int64_t channels, float* to);

/// Copies an image `from` [channels, area] `to` [area, channels]. The two must not overlap.
void to_interleaved(const uint8_t* from, int64_t area, int64_t channels, uint8_t* to);
void to_interleaved(const float* from, int64_t area, int64_t channels, float* to);

}  // namespace agon
