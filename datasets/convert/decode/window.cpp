// Chooses the window of values of more than 8 bits.
#include "datasets/convert/decode/window.h"

#include <algorithm>
#include <cmath>

#include "datasets/pixel_text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr const char* kWhyNotFromData =
    "sites cannot use a window from the data, which differs between sites and leaks information";

/// Returns the window between the percentiles 0.5 and 99.5 of `sample`, or between its extremes if those percentiles
/// are equal, with a phrase that names the choice. Reorders `sample`, which must be finite and not empty.
std::pair<Window, const char*> sample_percentiles(std::vector<float>& sample) {
  const auto value_at_rank = [&](auto position) {
    std::nth_element(sample.begin(), position, sample.end());
    return static_cast<double>(*position);
  };
  const auto range_without = [&](std::ptrdiff_t outliers) {
    return Window{value_at_rank(sample.begin() + outliers), value_at_rank(sample.end() - 1 - outliers)};
  };
  const Window window = range_without(std::ssize(sample) / 200);
  if (window.low < window.high) return {window, "percentiles 0.5 and 99.5"};
  return {range_without(0), "minimum and maximum"};  // sparse data, such as masks
}

/// Returns `window`, with its upper end raised if both ends are equal.
Window with_positive_width(Window window) {
  if (window.low == window.high) window.high += std::max(1.0, std::abs(window.low));
  return window;
}

}  // namespace

bool uses_little_of(const Window& range, const Window& window) {
  const double covered = std::min(range.high, window.high) - std::max(range.low, window.low);
  return range.low < range.high && 12 * covered < window.high - window.low;
}

Finding window_without_effect(const DecodeOptions& options) {
  if (!options.data_dependent || options.reads_generated_samples)
    return {Finding::kPixels, "--window has no effect, because no image has more than 8 bits."};
  return {Finding::kDoubtfulPixels, "--window has no effect, because no image has more than 8 bits; remove it"};
}

void check_may_use_data(const DecodeOptions& options, const std::string& source) {
  if (!options.data_dependent)
    fail(ErrorCode::kData,
         "{} has values of more than 8 bits and no window of its own, and {}; pass the same --window LOW:HIGH "
         "everywhere, such as 0:4095 for 12 bits or 0:65535 for 16",
         source, kWhyNotFromData);
}

void check_window_allowed(const PixelInfo& info, const DecodeOptions& options, const std::string& path) {
  if (!options.data_dependent && info.window_is_from_data)
    fail(ErrorCode::kData,
         "{} was converted with a window computed from the data, but {}; convert it again with --window LOW:HIGH", path,
         kWhyNotFromData);
}

Window percentile_window(std::vector<float> sample, const Window& type_range, const DecodeOptions& options,
                         const std::string& source, Findings& findings, PixelInfo& info) {
  check_may_use_data(options, source);
  info.window_is_from_data = true;
  std::erase_if(sample, [](float value) { return !std::isfinite(value); });
  if (sample.empty()) fail(ErrorCode::kData, "expected finite values in {}, found only NaN or infinity", source);
  auto [window, choice] = sample_percentiles(sample);
  const double range = type_range.high - type_range.low;
  if (range > 0 && (window.high - window.low >= 0.9 * range || window.low == window.high)) {
    window = type_range;
    choice = "the whole range of their type";
  }
  window = with_positive_width(window);
  findings.push_back(
      {Finding::kPixels,
       fmt::format("Values of more than 8 bits were mapped to 0..255 by the window {} ({}), computed from the data; "
                   "--window LOW:HIGH sets another.",
                   window_text(window), choice)});
  return window;
}

Window own_window(std::vector<float> sample) { return with_positive_width(sample_percentiles(sample).first); }

}  // namespace agon
