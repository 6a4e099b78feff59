#include "datasets/convert/decode/arrays/array_values.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <cstring>

#include "datasets/convert/decode/window.h"
#include "datasets/float_samples.h"
#include "datasets/pixel_text.h"
#include "datasets/rounded_statistics.h"

namespace agon {
namespace {

/// Returns the lowest and highest value of each channel. Throws Error(kData) if a value is not finite.
std::vector<Window> channel_ranges(const std::vector<ArraySplit>& splits, const std::string& path) {
  std::vector<Window> ranges(splits[0].raw.channels, {INFINITY, -INFINITY});
  for (const ArraySplit& split : splits) {
    const SampleReader& reader = *split.reader;
    const int64_t pixels = split.raw.height * split.raw.width;
    int64_t nans = 0;
    int64_t infinities = 0;
    int64_t first_bad_sample = -1;
    for (int64_t n = 0; n < reader.count(); ++n)
      for (int64_t c = 0; c < split.raw.channels; ++c)
        for (int64_t i = c * pixels; i < (c + 1) * pixels; ++i) {
          const double value = reader.value(n, i);
          ranges[c] = {std::min(ranges[c].low, value), std::max(ranges[c].high, value)};
          const bool fits_float32 = std::abs(value) <= FLT_MAX;
          if (fits_float32) continue;
          if (std::isnan(value))
            ++nans;
          else
            ++infinities;
          if (first_bad_sample < 0) first_bad_sample = n;
        }
    if (first_bad_sample >= 0)
      fail(ErrorCode::kData,
           "expected finite float32 values, found {} NaN and {} infinite ones in {} of {}, the first in sample {}; "
           "remove those samples, or replace the values with numpy.nan_to_num()",
           nans, infinities, split.samples->text(), path, first_bad_sample);
  }
  return ranges;
}

/// Returns the values that a type of one byte can hold.
Window byte_range(const ElementType& type) {
  if (type.kind == ElementType::kBool) return {0, 1};
  return type.kind == ElementType::kSigned ? Window{-128, 127} : Window{0, 255};
}

Window overall_range(const std::vector<Window>& ranges) {
  return {std::ranges::min(ranges, {}, &Window::low).low, std::ranges::max(ranges, {}, &Window::high).high};
}

bool lies_within(const Window& inner, const Window& outer) {
  return inner.low >= outer.low && inner.high <= outer.high;
}

/// Chooses for each channel of float samples the window (range of values) that is scaled to [-1, 1], and explains the
/// choice in `findings`. `ranges` are the channels' extremes. In order of preference, the window is --window, the range
/// of a one-byte type, a usual range of float images, or the channel's own range. If it must not depend on the data, it
/// is [-1, 1], and values outside that throw Error(kData).
std::vector<Window> float_windows(const std::vector<Window>& ranges, const ElementType& type, const SampleAxes& axes,
                                  const std::string& path, const ReadOptions& options, Findings& findings,
                                  PixelInfo& info) {
  const Window overall = overall_range(ranges);
  const auto for_all_channels = [&](const Window& window, const char* why) {
    findings.push_back({Finding::kPixels,
                        fmt::format("Values from {:g} to {:g} ({}) are scaled to [-1, 1]{}.", window.low, window.high,
                                    why, lies_within(overall, window) ? "" : "; values outside are clipped")});
    return std::vector(ranges.size(), window);
  };
  if (const Window* window = options.fixed_window()) return for_all_channels(*window, "--window");
  if (type.bytes == 1) return for_all_channels(byte_range(type), "the range of their type");
  if (!options.data_dependent && lies_within(overall, {-1, 1})) return for_all_channels({-1, 1}, "the default window");
  check_may_use_data(options, path);
  // One window for all channels preserves the colors of images.
  for (const Window usual : {Window{0, 1}, Window{-1, 1}, Window{0, 255}}) {
    const double width = usual.high - usual.low;
    const bool fills_half = lies_within(overall, usual) && 2 * (overall.high - overall.low) > width;
    const auto fills_quarter = [&](Window range) { return 4 * (range.high - range.low) > width; };
    if (axes.is_image() && fills_half && std::ranges::all_of(ranges, fills_quarter))
      return for_all_channels(usual, "the usual range of float images");
  }
  // A generator stores its windows, and each extreme is a value of one sample.
  std::vector<Window> windows = ranges;
  if (!options.exact_range) std::ranges::transform(ranges, windows.begin(), rounded_outward);
  std::vector<std::string> texts;
  for (size_t c = 0; c < std::min<size_t>(ranges.size(), 8); ++c)
    texts.push_back(fmt::format("{:g} to {:g}", windows[c].low, windows[c].high));
  info.window_is_from_data = true;
  findings.push_back(
      {Finding::kPixels, fmt::format("Each channel's range, computed from the data, is scaled to [-1, 1]: {}{}.",
                                     fmt::join(texts, ", "), ranges.size() > texts.size() ? ", ..." : "")});
  return windows;
}

/// Returns up to about kWindowSamples values, from all parts of all samples of `reader`.
std::vector<float> evenly_spaced_values(const SampleReader& reader) {
  const int64_t values = reader.count() * reader.size();
  const int64_t step = values / kWindowSamples + 1;
  std::vector<float> sample;
  for (int64_t i = 0; i < values; i += step) {
    // Without this jitter, a step that is a multiple of the width would always hit the same column.
    constexpr int64_t kPrime = 7919;
    const int64_t at = i + std::ssize(sample) * kPrime % step;
    if (at < values) sample.push_back(static_cast<float>(reader.value(at / reader.size(), at % reader.size())));
  }
  return sample;
}

/// Chooses the range of integer values that is mapped to 0..255, and explains the choice in `findings`. In order of
/// preference, it is the range of a one-byte type, --window, 0..255 if all values fit, or percentiles of the values.
Window pixel_window(std::vector<ArraySplit>& splits, const std::string& path, const ReadOptions& options,
                    Findings& findings) {
  const ElementType& type = splits[0].samples->type;
  const auto reported = [&](const Window& window, const char* why) {
    findings.push_back({Finding::kPixels, fmt::format("The {} values from {:g} to {:g} ({}) were mapped to 0..255.",
                                                      type.name(), window.low, window.high, why)});
    return window;
  };
  if (type.bytes == 1)
    return type.kind == ElementType::kUnsigned ? byte_range(type)
                                               : reported(byte_range(type), "the range of their type");
  if (const Window* window = options.fixed_window()) return reported(*window, "--window");
  if (lies_within(overall_range(channel_ranges(splits, path)), {0, 255}))
    return reported({0, 255}, "there are no others");
  const double levels = std::ldexp(1, 8 * static_cast<int>(type.bytes));
  const double lowest = type.kind == ElementType::kSigned ? -levels / 2 : 0;
  const Window type_range{lowest, lowest + levels - 1};
  return percentile_window(evenly_spaced_values(*splits[0].reader), type_range, options, path, findings,
                           splits[0].raw.pixel_info);
}

/// Returns the range of values of each of some samples of `reader`, estimated from some of their values.
std::vector<Window> ranges_of_some_samples(const SampleReader& reader) {
  constexpr int64_t kSamples = 256;     // roughly how many samples are examined
  constexpr int64_t kValues = 1 << 14;  // likewise, how many values of a sample
  // An odd step is at least 1, and does not keep to one column of an image whose width is a power of two.
  const int64_t sample_step = (reader.count() / kSamples) | 1;
  const int64_t value_step = (reader.size() / kValues) | 1;
  std::vector<Window> ranges;
  for (int64_t n = 0; n < reader.count(); n += sample_step) {
    Window& range = ranges.emplace_back(Window{INFINITY, -INFINITY});
    for (int64_t i = 0; i < reader.size(); i += value_step)
      range = {std::min(range.low, reader.value(n, i)), std::max(range.high, reader.value(n, i))};
  }
  return ranges;
}

/// Warns if the samples of `train`, some of which have these `ranges`, use so little of the window that they would look
/// uniform. That must hold for a fifth of the images, or for all points together.
void warn_about_narrow_samples(const RawSplit& train, const std::vector<Window>& ranges, const SampleAxes& axes,
                               Findings& findings) {
  const Window window =
      train.is_float() ? overall_range(train.units.windows) : train.pixel_info.window.value_or(Window{0, 255});
  const auto narrow_samples =
      std::ranges::count_if(ranges, [&](const Window& range) { return uses_little_of(range, window); });
  const bool are_too_narrow =
      axes.is_image() ? 5 * narrow_samples >= std::ssize(ranges) : uses_little_of(overall_range(ranges), window);
  if (!are_too_narrow) return;
  const std::string problem =
      fmt::format("{} of {} samples examined cover less than a twelfth of the window {:g}:{:g}, and are nearly uniform",
                  narrow_samples, ranges.size(), window.low, window.high);
  const bool keeps_values = !train.is_float() && !train.pixel_info.window;
  if (keeps_values)
    findings.push_back({Finding::kBlankImages, problem});
  else
    findings.push_back({Finding::kDoubtfulPixels,
                        problem + "; check that all have the same units and bit depth, or pass --window LOW:HIGH"});
}

}  // namespace

void read_as_floats(std::vector<ArraySplit>& splits, const SampleAxes& axes, const std::string& path,
                    const ReadOptions& options, Findings& findings) {
  const int64_t wanted_width = options.width > 0 ? options.width : options.size;
  const bool changes_size = options.size > 0 && (options.size != axes.height || wanted_width != axes.width);
  const bool changes_channels = options.channels > 0 && options.channels != axes.channels;
  if (changes_size || changes_channels)
    fail(ErrorCode::kUsage, "--size and --channels apply to images, but {} in {} is read as float samples; remove them",
         splits[0].samples->text(), path);
  const std::vector<Window> windows = float_windows(channel_ranges(splits, path), splits[0].samples->type, axes, path,
                                                    options, findings, splits[0].raw.pixel_info);
  for (ArraySplit& split : splits) {
    split.raw.units.windows = windows;
    split.raw.units.shape.assign(split.samples->shape.begin() + 1, split.samples->shape.end());
    split.raw.image = [reader = split.reader, windows, pixels = axes.height * axes.width](int64_t index, uint8_t* to) {
      for (int64_t i = 0; i < reader->size(); ++i) {
        const auto value =
            static_cast<float>(std::clamp(normalize(reader->value(index, i), windows[i / pixels]), -1., 1.));
        std::memcpy(to + i * sizeof value, &value, sizeof value);
      }
    };
  }
}

void read_as_pixels(std::vector<ArraySplit>& splits, const std::string& path, const ReadOptions& options,
                    Findings& findings) {
  const Window window = pixel_window(splits, path, options, findings);
  const bool is_multibyte = splits[0].samples->type.bytes > 1;
  if (options.fixed_window() && !is_multibyte) findings.push_back(window_without_effect(options));
  if (is_multibyte && window != Window{0, 255}) splits[0].raw.pixel_info.window = window;
  for (ArraySplit& split : splits) {
    const bool is_uint8 = split.samples->type.kind == ElementType::kUnsigned && split.samples->type.bytes == 1;
    if (is_uint8) split.raw.keys = nullptr;  // the pixels give the same keys, faster
    split.raw.image = [reader = split.reader, window, is_uint8](int64_t index, uint8_t* pixels) {
      if (is_uint8) return reader->copy(index, pixels);
      for (int64_t i = 0; i < reader->size(); ++i) pixels[i] = window_pixel(reader->value(index, i), window);
    };
  }
}

void survey_values(std::vector<ArraySplit>& splits, const SampleAxes& axes, const ReadOptions& options,
                   Findings& findings) {
  ArraySplit& train = splits[0];
  const ElementType& type = train.samples->type;
  const std::vector<Window> train_ranges = ranges_of_some_samples(*train.reader);
  const auto train_values = rounded_range(overall_range(train_ranges));
  if (type.bytes > 1) train.raw.pixel_info.values = train_values;
  const bool has_test_split = splits.size() > 1;
  if (has_test_split) {
    const auto test_values = rounded_range(overall_range(ranges_of_some_samples(*splits[1].reader)));
    const std::vector<std::string> differences =
        pixel_differences({.values = train_values}, "the training split", {.values = test_values}, "its test split");
    for (const std::string& difference : differences)
      findings.push_back({Finding::kDoubtfulPixels, difference + ", and rescale one of the arrays if they do not"});
    if (!differences.empty()) return;  // No window suits both.
  }
  // Booleans always fill their window, and so do points, unless the user has chosen it.
  const bool window_may_misfit = type.kind != ElementType::kBool && (axes.is_image() || options.fixed_window());
  if (window_may_misfit) warn_about_narrow_samples(train.raw, train_ranges, axes, findings);
}

}  // namespace agon
