#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "datasets/convert/options.h"
#include "datasets/finding.h"
#include "datasets/pixel_info.h"

// Maps values of more than 8 bits to pixels. A window is the range of values that becomes the levels 0..255.

namespace agon {

/// Limits the number of values that are sampled for percentile_window().
constexpr int64_t kWindowSamples = 1 << 22;

/// Maps `value` linearly from `window` to [0, 255], with rounding and clipping. NaN becomes 0.
inline uint8_t window_pixel(double value, const Window& window) {
  const double pixel = (value - window.low) / (window.high - window.low) * 255;
  return pixel >= 255 ? 255 : pixel > 0 ? static_cast<uint8_t>(pixel + 0.5) : 0;
}

/// Returns true if values in `range` are not constant, but cover less than a twelfth of `window`, as 12 bits do of 16.
bool uses_little_of(const Window& range, const Window& window);

/// Returns the finding that --window cannot apply to images of 8 bits. It is a note at sites, which all get one window.
Finding window_without_effect(const DecodeOptions& options);

/// Throws Error(kData), asking for --window, unless the window of `source` may be computed from its values.
void check_may_use_data(const DecodeOptions& options, const std::string& source);

/// Throws Error(kData) if the window of the dataset `path` was computed from its values, but options.data_dependent
/// forbids that.
void check_window_allowed(const PixelInfo& info, const DecodeOptions& options, const std::string& path);

/// Returns the window from the 0.5th to the 99.5th percentile of the finite values in `sample`, and records it in
/// `findings` and `info`. If it covers nine tenths of `type_range`, the values that their type can hold ({0, 0} for
/// floats), returns that range instead. Throws like check_may_use_data().
Window percentile_window(std::vector<float> sample, const Window& type_range, const DecodeOptions& options,
                         const std::string& source, Findings& findings, PixelInfo& info);

/// Returns the window from the 0.5th to the 99.5th percentile of one file's values, for --window each. `sample` must be
/// finite and not empty.
Window own_window(std::vector<float> sample);

}  // namespace agon
