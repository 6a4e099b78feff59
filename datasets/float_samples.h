#pragma once

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/sample_units.h"

// Converts float samples between their source's units, [-1, 1] and 8-bit pixels.

namespace agon {

/// Maps a value from `window` to [-1, 1], without clipping. A window without width maps everything to 0.
inline double normalize(double value, const Window& window) {
  return window.high > window.low ? 2 * (value - window.low) / (window.high - window.low) - 1 : 0;
}

/// Returns float samples as they were in the source array: [count, sample_shape...], in its units.
std::vector<float> denormalize(const Dataset& data);

/// Returns the same float samples scaled by the windows of `units`, or not scaled if it is empty, so that they can be
/// compared with other samples. Returns images, and samples with another number of channels, unchanged.
Dataset rescale(const Dataset& data, const SampleUnits& units);
/// Applies rescale() to both splits.
DataSource rescale(DataSource data, const SampleUnits& units);

/// Returns float samples as 8-bit images, with -1 as 0 and 1 as 255, which is how they are scored and audited. Returns
/// images, and points that were not scaled, unchanged.
Dataset quantize(const Dataset& data);
/// Applies quantize() to both splits.
DataSource quantize(DataSource data);

/// Writes sample number `index` of `data` as networks take it, from `first_channel` on: `x` [H, W, C - first_channel].
/// Pixels are mapped to [-1, 1], and floats are copied.
void write_network_input(const Dataset& data, int64_t index, float* x, int64_t first_channel = 0);

/// Renders the samples at `indices` as 8-bit images. Samples with 3 channels become RGB. Any others become a gray image
/// in which up to 8 evenly spaced channels are stacked vertically.
Dataset plot_samples(const Dataset& data, std::span<const int32_t> indices);

/// Returns the shape [channels, height, width] in which plot_samples() draws a sample of this shape.
std::array<int64_t, 3> plot_shape(int64_t channels, int64_t height, int64_t width);

/// Returns the first two coordinates [count, 2] of at most `count` points, for scatter_plot().
std::vector<float> plane_coordinates(const Dataset& points, int64_t count);

}  // namespace agon
