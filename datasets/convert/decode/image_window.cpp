#include "datasets/convert/decode/image_window.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <mutex>
#include <optional>
#include <random>
#include <span>

#include "datasets/convert/decode/image_pixels.h"
#include "datasets/convert/decode/window.h"
#include "datasets/held_out.h"
#include "datasets/pixel_text.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

bool has_nan(const Frame& frame) {
  return std::ranges::any_of(frame.values, [](float value) { return std::isnan(value); });
}

/// Sets the window (the range mapped to 0..255) of each file from the percentiles of its own values, for --window
/// each.
void window_each_file(ImageSet& set) {
  for_each_file(set, "choosing the window of", [&](ImageFile& file) {
    const int64_t channels = file.header.channels;
    const int64_t colors = channels - has_alpha(file.header);
    const int64_t pixels = file.header.frames * file.header.height * file.header.width;
    const int64_t step = (pixels / kWindowSamples) | 1;  // odd, and so at least 1
    std::vector<float> sample;
    decode_or_fail(set, file, [&](int64_t, Frame& frame) {
      if (!file.header.is_high_depth) frame.values.assign(frame.pixels.begin(), frame.pixels.end());
      for (int64_t i = 0; i < std::ssize(frame.values); i += step * channels)
        for (const float value : std::span(&frame.values[i], colors))
          if (std::isfinite(value) && !is_padding(frame, value)) sample.push_back(value);
    });
    file.window = sample.empty() ? Window{0, 1} : own_window(std::move(sample));
  });
  set.info.has_several_windows = true;
  set.findings.push_back({Finding::kPixels, "Each file was mapped to 0..255 by its own percentiles 0.5 and 99.5."});
}

/// Holds the statistics from which the window for frames of more than 8 bits is chosen.
struct WindowEvidence {
  std::vector<float> sample;         // pixel values; their order depends on the threads, but their percentiles do not
  std::optional<Window> type_range;  // Frame::range of the frames without a window; Window() if their ranges differ
  Window own_span{INFINITY, -INFINITY};  // covers all windows that files declare
  int64_t with_own = 0;                  // number of frames whose file declares a window
};

/// Appends up to `count` color values of frame `index` of `file` to `sample`, at random if it has more. Skips
/// padding.
void sample_frame_values(const ImageFile& file, int64_t index, const Frame& frame, int64_t count,
                         std::vector<float>& sample) {
  const int64_t channels = file.header.channels;
  const int64_t colors = channels - has_alpha(file.header);
  const int64_t values = file.header.height * file.header.width * colors;
  std::mt19937 random(static_cast<uint32_t>(file.first + index));
  for (int64_t k = 0; k < std::min(values, count); ++k) {
    const int64_t i = values <= count ? k : static_cast<int64_t>(random()) % values;
    if (const float value = frame.values[i / colors * channels + i % colors]; !is_padding(frame, value))
      sample.push_back(value);
  }
}

/// Decodes all frames of more than 8 bits, of which there are `high_depth_frames`. Counts the windows that their
/// files declare, and samples the values of the training frames that declare none. Also sets the keys of these files,
/// which decide whether they are held out.
WindowEvidence gather_window_evidence(ImageSet& set, const RawSource& source, int64_t high_depth_frames) {
  const bool will_hold_out = !source.test && set.options.data_dependent && set.options.holds_out();
  const int64_t per_frame = std::max<int64_t>(16, kWindowSamples / high_depth_frames);
  std::mutex guard;
  WindowEvidence evidence;
  std::map<int64_t, std::vector<float>> samples;  // by the index in the training split
  const auto inspect = [&](const ImageFile& file, int64_t index, const Frame& frame) {
    if (!frame.window) check_may_use_data(set.options, file.entry->name);
    const std::lock_guard lock(guard);
    if (frame.window) {
      ++evidence.with_own;
      evidence.own_span = {std::min(evidence.own_span.low, frame.window->low),
                           std::max(evidence.own_span.high, frame.window->high)};
      set.info.window = frame.window;  // note_windows(set) resets it if there are others
      ++set.own_windows[window_text(*frame.window)];
      return;
    }
    const bool has_same_range = !evidence.type_range || *evidence.type_range == frame.range;
    evidence.type_range = has_same_range ? frame.range : Window();
    if (!file.is_test) sample_frame_values(file, index, frame, per_frame, samples[file.first + index]);
  };
  for_each_file(set, "choosing the window of", [&](ImageFile& file) {
    if (!file.header.is_high_depth) return;
    const bool needs_key = will_hold_out && file.key == 0;
    std::vector<uint64_t> keys;
    decode_or_fail(set, file, [&](int64_t index, Frame& frame) {
      if (needs_key) keys.push_back(key_of_frame(file.header, frame));
      inspect(file, index, frame);
    });
    if (needs_key) file.key = key_of_file(keys);
  });
  const std::vector<bool> held_out =
      will_hold_out ? held_out_mask(source.train, /*redraws=*/set.options.split_version > 1) : std::vector<bool>();
  for (const auto& [index, values] : samples)
    if (held_out.empty() || !held_out[index]) evidence.sample.append_range(values);
  return evidence;
}

/// Describes the finite values of a file to which the common window applies, without padding and alpha.
struct FileValues {
  Window range{INFINITY, -INFINITY};
  int64_t count = 0;
  int64_t above = 0;  // number of values above the window
  bool is_inverted = false;
};

/// Decodes a `file` of more than 8 bits and describes its values. Notes NaN once per dataset. Thread-safe.
FileValues examine_file_values(ImageSet& set, const ImageFile& file) {
  const int64_t channels = file.header.channels;
  const int64_t colors = channels - has_alpha(file.header);
  FileValues values;
  decode_or_fail(set, file, [&](int64_t, Frame& frame) {
    if (frame.window && !set.ignores_own_windows) return;
    values.is_inverted = frame.inverted;
    if (has_nan(frame) && !set.warned_of_nan.exchange(true))
      set.findings.push_back({Finding::kPixels, "a file contains NaN; such values become black", file.entry->name});
    for (auto pixel = frame.values.begin(); pixel != frame.values.end(); pixel += channels)
      for (const float value : std::span(pixel, colors)) {
        if (!std::isfinite(value) || is_padding(frame, value)) continue;
        values.range = {std::min<double>(values.range.low, value), std::max<double>(values.range.high, value)};
        ++values.count;
        values.above += value > set.window.high;
      }
  });
  return values;
}

/// Maps all frames by `window`, in place of their files' own windows, so that a Hounsfield value has one gray level.
void use_one_ct_window(ImageSet& set, const Window& window) {
  set.window = window;
  set.ignores_own_windows = true;
  set.own_windows.clear();
  set.findings.push_back(
      {Finding::kPixels,
       fmt::format("The CT files differ in their windows, so all were mapped to 0..255 by {}, which covers these; "
                   "--window LOW:HIGH sets another.",
                   window_text(window))});
}

/// Maps the frames without a window, which are all test images, by `type_range`, because their values must not
/// influence the window. Throws Error(kData) if their type has no range.
void use_range_of_type(ImageSet& set, const Window& type_range) {
  if (type_range == Window())
    fail(ErrorCode::kData,
         "only test images of {} have floats, or values of several types, and no window of their own; pass --window "
         "LOW:HIGH or --window each",
         set.listing.name);
  set.window = type_range;
  set.findings.push_back(
      {Finding::kPixels,
       fmt::format("Only test images have more than 8 bits. They were mapped to 0..255 by the range of "
                   "their type, {}; --window LOW:HIGH sets another.",
                   window_text(type_range))});
}

}  // namespace

void choose_window(ImageSet& set, const RawSource& source) {
  int64_t high_depth_frames = 0;
  for (const ImageFile& file : set.files) high_depth_frames += file.header.is_high_depth ? file.header.frames : 0;
  if (set.options.windows_each_file()) return window_each_file(set);
  if (const Window* fixed = set.options.fixed_window()) {
    set.window = *fixed;
    set.ignores_own_windows = true;
    const Finding applied{
        Finding::kPixels,
        fmt::format("Values of more than 8 bits were mapped to 0..255 by --window {}.", window_text(set.window))};
    set.findings.push_back(high_depth_frames > 0 ? applied : window_without_effect(set.options));
    return;
  }
  if (high_depth_frames == 0) return;

  WindowEvidence evidence = gather_window_evidence(set, source, high_depth_frames);
  const bool windows_differ = set.own_windows.size() + (evidence.with_own < high_depth_frames) > 1;
  const auto is_other_modality = [](const ImageFile& file) {
    return file.header.is_high_depth && file.header.declared.modality != "CT";
  };
  if (windows_differ && std::ranges::none_of(set.files, is_other_modality))
    return use_one_ct_window(set, evidence.own_span);
  if (evidence.with_own > 0)
    set.findings.push_back(
        {Finding::kPixels, fmt::format("{} of {} images of more than 8 bits were mapped to 0..255 by their file's own "
                                       "window; --window LOW:HIGH sets one for all.",
                                       evidence.with_own, high_depth_frames)});
  if (evidence.with_own == high_depth_frames) return;
  if (evidence.sample.empty()) return use_range_of_type(set, *evidence.type_range);
  set.window = percentile_window(std::move(evidence.sample), *evidence.type_range, set.options, set.listing.name,
                                 set.findings, set.info);
}

void note_windows(ImageSet& set) {
  const auto high_depth_files =
      std::ranges::count_if(set.files, [](const ImageFile& file) { return file.header.is_high_depth; });
  if (high_depth_files == 0 || set.options.windows_each_file()) return;
  if (high_depth_files < std::ssize(set.files))
    set.findings.push_back(
        {Finding::kPixels, fmt::format("The bit depths differ: {} of the {} files have 8 bits, and keep their values.",
                                       std::ssize(set.files) - high_depth_files, set.files.size())});
  if (set.own_windows.size() > 1)
    set.findings.push_back(
        {Finding::kPixels, fmt::format("The files' own windows differ, so the same value becomes different pixels: {}.",
                                       most_frequent(set.own_windows))});
  const bool has_common = set.window != Window();
  if (has_common) set.info.window = set.window;
  set.info.has_several_windows = set.own_windows.size() + has_common > 1;
  if (set.info.has_several_windows) set.info.window.reset();
}

void survey_values(ImageSet& set) {
  constexpr int64_t kMaxPixels = 1 << 25, kMinFiles = 8;
  if (set.window == Window()) return;
  int64_t pixels = 0;
  for (const ImageFile& file : set.files) pixels += file.header.frames * file.header.height * file.header.width;
  // Examine every step-th file. An odd step is at least 1, and reaches both of two kinds of files that alternate.
  const int64_t step = std::min(pixels / kMaxPixels, std::ssize(set.files) / kMinFiles) | 1;
  std::mutex guard;
  Window total_range{INFINITY, -INFINITY};
  int64_t examined = 0, misfits = 0, saturated = 0, inverted = 0;
  for_each_file(set, "examining the values in", [&](ImageFile& file) {
    const int64_t file_index = &file - set.files.data();
    if (!file.header.is_high_depth || file_index % step != 0) return;
    const FileValues values = examine_file_values(set, file);
    if (values.count == 0) return;
    const bool is_mostly_above = 4 * values.above > 3 * values.count;
    const std::lock_guard lock(guard);
    total_range = {std::min(total_range.low, values.range.low), std::max(total_range.high, values.range.high)};
    ++examined;
    misfits += uses_little_of(values.range, set.window) || is_mostly_above;
    saturated += is_mostly_above;
    inverted += values.is_inverted;
  });
  if (examined > 0) set.info.values = rounded_range(total_range);
  if (misfits > 0) {
    // A few dim images are usual in microscopy and at the ends of a scan.
    const bool are_too_many = 20 * saturated >= examined || 5 * misfits >= examined;
    set.findings.push_back(
        {are_too_many ? Finding::kDoubtfulPixels : Finding::kPixels,
         fmt::format("{} of {} files examined cover less than a twelfth of the window {}, or lie mostly above it; pass "
                     "--window each if they differ in their units or bit depths, as in MRI, or else --window LOW:HIGH",
                     misfits, examined, window_text(set.window))});
  }
  if (inverted > 0 && inverted < examined)
    set.findings.push_back(
        {set.options.fixed_window() ? Finding::kPixels : Finding::kDoubtfulPixels,
         "Files in which low values are white (MONOCHROME1) share a window with files in which they are black; their "
         "brightness matches with --window each, or with a --window LOW:HIGH that spans all stored values"});
}

std::vector<uint8_t> apply_window(ImageSet& set, const ImageFile& file, const Frame& frame) {
  const bool uses_common_window = set.ignores_own_windows || !frame.window;
  const Window window = file.window.value_or(uses_common_window ? set.window : *frame.window);
  std::vector<uint8_t> pixels(frame.values.size());
  const Window mapping = frame.inverted ? Window{window.high, window.low} : window;
  std::ranges::transform(frame.values, pixels.begin(), [&](float value) {
    return is_padding(frame, value) ? uint8_t{0} : window_pixel(value, mapping);
  });
  if (const auto step = static_cast<size_t>(file.header.channels); has_alpha(file.header))
    for (size_t i = step - 1; i < pixels.size(); i += step) pixels[i] = window_pixel(frame.values[i], {0, 255});
  if (has_nan(frame) && !set.warned_of_nan.exchange(true))  // in a file that survey_values(set) has passed over
    log_warning("{} contains NaN; such values become black, in any file", file.entry->name);
  return pixels;
}

}  // namespace agon
