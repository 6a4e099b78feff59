// Turns named arrays into a dataset: chooses the arrays, interprets their axes, and converts values and labels.
#include "datasets/convert/decode/arrays/arrays.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <cfloat>
#include <charconv>
#include <cmath>
#include <cstring>
#include <map>
#include <numeric>
#include <set>
#include <utility>

#include "datasets/class_names.h"
#include "datasets/convert/check/identifiers.h"
#include "datasets/convert/decode/arrays/array_annotations.h"
#include "datasets/convert/decode/masks/mask_decoder.h"
#include "datasets/convert/decode/window.h"
#include "datasets/float_samples.h"
#include "datasets/name_list.h"
#include "datasets/parallel.h"
#include "datasets/pixel_text.h"
#include "datasets/rounded_statistics.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxSampleValues = 1 << 26, kMaxListedArrays = 12;

// ---- Choosing the arrays --------------------------------------------------------------------------------------------

using ArrayList = std::vector<const NamedArray*>;

template <class Keep>
ArrayList arrays_where(const ArrayList& arrays, const Keep& keep) {
  ArrayList kept;
  for (const NamedArray* array : arrays)
    if (keep(*array, ArrayName(array->name))) kept.push_back(array);
  return kept;
}

/// Narrows `arrays` like arrays_where(), unless none would remain.
template <class Keep>
void prefer_arrays(ArrayList& arrays, const Keep& keep) {
  if (ArrayList kept = arrays_where(arrays, keep); !kept.empty()) arrays = std::move(kept);
}

/// Returns the split that `name` stands for. A name without a split counts as the training split.
ArrayName::Split split_or_train(const ArrayName& name) {
  return name.split == ArrayName::kNone ? ArrayName::kTrain : name.split;
}

std::string list_arrays(const ArrayList& arrays) {
  std::vector<std::string> texts;
  for (int64_t i = 0; i < std::min(std::ssize(arrays), kMaxListedArrays); ++i) texts.push_back(arrays[i]->text());
  if (arrays.size() > texts.size()) texts.push_back(fmt::format("{} more", arrays.size() - texts.size()));
  return texts.empty() ? "no array" : format_list(texts);
}

/// Returns the array of training samples among `all`; the array called `labels` is excluded. Of several candidates,
/// prefers in turn: the training split, more than one axis, a name such as "images" or "x", and a name with nothing
/// else in it. Throws Error(kData) unless exactly one remains.
const NamedArray& choose_samples(const ArrayList& all, const std::string& labels, const std::string& path) {
  ArrayList candidates = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    const bool may_be_samples =
        name.role == ArrayName::kSamples || (name.role == ArrayName::kUnknown && array.shape.size() > 1);
    return array.name != labels && (all.size() == 1 || may_be_samples);
  });
  prefer_arrays(candidates,
                [](const auto&, const ArrayName& name) { return split_or_train(name) == ArrayName::kTrain; });
  prefer_arrays(candidates, [](const NamedArray& array, const auto&) { return array.shape.size() > 1; });
  prefer_arrays(candidates, [](const auto&, const ArrayName& name) { return name.role == ArrayName::kSamples; });
  prefer_arrays(candidates, [](const auto&, const ArrayName& name) { return name.rest.empty(); });
  if (candidates.size() != 1)
    fail(ErrorCode::kData,
         "expected one array of samples in {}, found {}; call it \"images\" or \"x\", as in numpy.savez(file, x=...)",
         path, list_arrays(candidates.empty() ? all : candidates));
  return *candidates[0];
}

/// Returns the array with the labels of `samples`, or null. That is the array called `wanted`, or if `wanted` is empty,
/// the one of the same split with a name such as "labels" or "y". Throws Error(kData) if there are several, or if
/// `wanted` does not exist.
const NamedArray* choose_labels(const ArrayList& all, const NamedArray& samples, const std::string& wanted,
                                const std::string& path) {
  if (wanted == "none") return nullptr;
  const ArrayName samples_name(samples.name);
  ArrayList found = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    if (!wanted.empty()) return array.name == wanted;
    return &array != &samples && name.role == ArrayName::kLabels &&
           split_or_train(name) == split_or_train(samples_name);
  });
  prefer_arrays(found, [&](const auto&, const ArrayName& name) { return name.rest == samples_name.rest; });
  if (found.empty() && !wanted.empty())
    fail(ErrorCode::kData, "expected --labels {} to be an .npy file or an array of {}, which holds {}", wanted, path,
         list_arrays(all));
  if (found.size() > 1)
    fail(ErrorCode::kData, "expected one array of labels in {}, found {}; choose one with --labels NAME", path,
         list_arrays(found));
  return found.empty() ? nullptr : found[0];
}

/// Returns the array of `split` whose name otherwise equals that of `train`, or null.
const NamedArray* counterpart(const ArrayList& all, const NamedArray& train, ArrayName::Split split) {
  const ArrayName train_name(train.name);
  const ArrayList found = arrays_where(all, [&](auto&, const ArrayName& name) {
    return split_or_train(train_name) == ArrayName::kTrain && name.split == split && name.word == train_name.word &&
           name.rest == train_name.rest;
  });
  return found.empty() ? nullptr : found[0];
}

// ---- Axes -----------------------------------------------------------------------------------------------------------

[[noreturn]] void fail_no_images(const NamedArray& array, const std::string& path) {
  fail(ErrorCode::kData,
       "expected images, or points [N, 2], but {} in {} looks like a table or like signals, on which agon does not "
       "train; if they are images, reshape them to [N, C, H, W]",
       array.text(), path);
}

/// Guesses from its shape which axes of `array` [samples, ...] are the channels, the height and the width. Throws
/// Error(kData) if the array is empty, has too large samples, or looks like a table or like signals.
SampleAxes interpret_axes(const NamedArray& array, const std::string& path) {
  if (array.shape.size() < 2 || array.size() < 1 || array.size() / array.shape[0] > kMaxSampleValues)
    fail(ErrorCode::kData, "expected an array [samples, ...] with 1 to {} values in a sample, found {} in {}",
         kMaxSampleValues, array.text(), path);
  const std::vector<int64_t> shape(array.shape.begin() + 1, array.shape.end());  // of one sample
  const int64_t first = shape.front();
  const int64_t last = shape.back();
  const int64_t size = array.size() / array.shape[0];
  const bool is_8_bit = array.type.bytes == 1;
  if (shape.size() == 1) return {.channels = first, .names = "[N, coordinates]"};
  if (shape.size() == 2) {
    const auto [shorter, longer] = std::minmax(first, last);
    const bool is_elongated = longer >= 8 * shorter || (shorter < 8 && longer > 2 * shorter);
    if (!is_8_bit && is_elongated) fail_no_images(array, path);
    return {.channels = 1, .height = first, .width = last, .names = "[N, height, width]"};
  }
  if (shape.size() == 3) {
    // Floats must follow SampleUnits::channels_last(). Pixels of an ambiguous shape are NHWC, as is usual in NumPy.
    const bool last_axis_is_short = last < first && (last < shape[1] || (last <= 4 && shape[1] > 1));
    const bool is_tiny_rgb = is_8_bit && last == 3 && first > 1 && first <= 3;
    const bool ambiguous = (first <= 4) == (last <= 4) && size > first;  // Both ends could be channels, or neither.
    if (last_axis_is_short || is_tiny_rgb)
      return {.channels = last,
              .height = first,
              .width = shape[1],
              .channels_last = true,
              .names = "[N, height, width, channels]",
              .hint = ambiguous ? "the channels may come first" : ""};
    return {.channels = first,
            .height = shape[1],
            .width = last,
            .names = "[N, channels, height, width]",
            .hint = ambiguous ? "the channels may come last" : ""};
  }
  // A volume: all axes before the height are folded into the channels. A trailing axis of size 1 is ignored.
  const size_t rank = last == 1 ? shape.size() - 1 : shape.size();
  const int64_t height = shape[rank - 2];
  const int64_t width = shape[rank - 1];
  return {
      .channels = size / height / width, .height = height, .width = width, .names = "[N, channels..., height, width]"};
}

/// Returns the image_key() of each sample.
std::vector<uint64_t> sample_keys(const SampleReader& reader, int64_t channels, const std::string& path) {
  std::vector<uint64_t> keys(reader.count());
  ParallelPass("choosing the held-out samples of " + path, reader.count()).run(reader.count(), [&](int64_t n) {
    std::vector<float> values(reader.size());
    for (int64_t i = 0; i < reader.size(); ++i) values[i] = static_cast<float>(reader.value(n, i));
    keys[n] = image_key(values, channels);
  });
  return keys;
}

/// Holds one split while it is being read.
struct ArraySplit {
  const NamedArray* samples = nullptr;
  const NamedArray* labels = nullptr;
  std::shared_ptr<const SampleReader> reader;
  RawSplit raw;
};

// ---- Values ---------------------------------------------------------------------------------------------------------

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

/// Sets up each split to decode its samples as float32 in [-1, 1]. Throws Error(kUsage) if `options` ask for another
/// size or number of channels, since float samples are not resized.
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
    split.raw.windows = windows;
    split.raw.sample_shape.assign(split.samples->shape.begin() + 1, split.samples->shape.end());
    split.raw.image = [reader = split.reader, windows, pixels = axes.height * axes.width](int64_t index, uint8_t* to) {
      for (int64_t i = 0; i < reader->size(); ++i) {
        const auto value =
            static_cast<float>(std::clamp(normalize(reader->value(index, i), windows[i / pixels]), -1., 1.));
        std::memcpy(to + i * sizeof value, &value, sizeof value);
      }
    };
  }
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

/// Sets up each split to decode its integer samples as 8-bit pixels. uint8 is copied, and other types are mapped to
/// 0..255 by pixel_window().
void read_as_pixels(std::vector<ArraySplit>& splits, const std::string& path, const ReadOptions& options,
                    Findings& findings) {
  const Window window = pixel_window(splits, path, options, findings);
  const bool is_multibyte = splits[0].samples->type.bytes > 1;
  if (options.fixed_window() && !is_multibyte)
    findings.push_back({Finding::kPixels, "--window has no effect, because the images have 8 bits."});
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
      train.is_float() ? overall_range(train.windows) : train.pixel_info.window.value_or(Window{0, 255});
  const auto narrow_samples =
      std::ranges::count_if(ranges, [&](const Window& range) { return uses_little_of(range, window); });
  const bool are_too_narrow =
      axes.is_image() ? 5 * narrow_samples >= std::ssize(ranges) : uses_little_of(overall_range(ranges), window);
  if (are_too_narrow)
    findings.push_back(
        {Finding::kDoubtfulPixels,
         fmt::format(
             "{} of {} samples examined cover less than a twelfth of the window {:g}:{:g}, and are nearly uniform; "
             "check that all have the same units and bit depth, and that the window suits them",
             narrow_samples, ranges.size(), window.low, window.high)});
}

/// Examines a subsample of each split, and records the range of its values. Warns if the training and test splits
/// differ in that range, or if many samples use so little of the window that they would look uniform.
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
    for (const std::string& difference :
         pixel_differences({.values = train_values}, "the training split", {.values = test_values}, "its test split"))
      findings.push_back({Finding::kDoubtfulPixels, difference});
  }
  // Booleans always fill their window, and so do points, unless the user has chosen it.
  const bool window_may_misfit = type.kind != ElementType::kBool && (axes.is_image() || options.fixed_window());
  if (window_may_misfit) warn_about_narrow_samples(train.raw, train_ranges, axes, findings);
}

// ---- Labels ---------------------------------------------------------------------------------------------------------

/// Holds a label as it is in the array: a number, or a string with the number 0.
using ArrayLabel = std::pair<int64_t, std::string>;

/// Returns the position of the 1 among `columns` numbers of `elements`, which begin at `first` and are `stride` apart.
/// Returns nullopt unless they are one-hot.
std::optional<int64_t> one_hot_column(const ArrayElements& elements, int64_t first, int64_t stride, int64_t columns) {
  std::optional<int64_t> hot;
  for (int64_t k = 0; k < columns; ++k) {
    const double value = elements.number(first + k * stride);
    if (value == 0) continue;
    if (value != 1 || hot) return std::nullopt;
    hot = k;
  }
  return hot;
}

/// Reads labels [count], [count, 1], one-hot labels [count, classes], or one `column` of [count, columns].
std::vector<ArrayLabel> read_array_labels(const NamedArray& array, int64_t count, std::optional<int64_t> column,
                                          const std::string& path) {
  const ArrayElements elements(array, path);
  const bool is_flat = array.size() == count && std::ranges::count(array.shape, count) > 0;  // one value per sample
  if (!is_flat && (array.shape.size() != 2 || array.shape[0] != count || array.shape[1] < 1))
    fail(ErrorCode::kData,
         "expected {} labels, one for each sample, found {} in {}; choose others with --labels NAME, or --labels none",
         count, array.text(), path);
  const int64_t columns = is_flat ? 1 : array.shape[1];
  const int64_t row_stride = is_flat ? 1 : array.strides()[0];
  const int64_t column_stride = is_flat ? 0 : array.strides()[1];
  if (column && *column >= columns)
    fail(ErrorCode::kData, "expected a column below {} of {} in {}, got {}", columns, array.text(), path, *column);
  const bool must_be_one_hot = !is_flat && !column;
  std::vector<ArrayLabel> labels;
  for (int64_t n = 0; n < count; ++n) {
    const int64_t at = n * row_stride + column.value_or(0) * column_stride;
    if (must_be_one_hot) {
      const std::optional<int64_t> hot_column =
          array.type.is_number() ? one_hot_column(elements, at, column_stride, columns) : std::nullopt;
      if (!hot_column)
        fail(ErrorCode::kData,
             "expected one class for each sample, but row {} of {} in {} is not one-hot; "
             "choose a column with --labels {}:0 to {}:{}, or pass --labels none",
             n, array.text(), path, shell_quote(array.name), shell_quote(array.name), columns - 1);
      labels.emplace_back(*hot_column, "");
    } else if (array.type.is_string()) {
      labels.emplace_back(0, normalized_name(elements.string(at)));
    } else {
      const double value = elements.number(at);
      if (value != std::floor(value) || std::abs(value) > 0x1p53)
        fail(ErrorCode::kData,
             "expected integers or strings as labels, found {} for sample {} in {} of {}; choose others with --labels "
             "NAME, or --labels none",
             value, n, array.text(), path);
      labels.emplace_back(static_cast<int64_t>(value), "");
    }
  }
  return labels;
}

/// Renumbers the test split's `labels`, which index its own class names `from`, to index the training split's class
/// names `to`. Throws Error(kData) if a label is out of range, or if its class is missing from `to`.
void renumber(std::vector<ArrayLabel>& labels, const NamedArray& from, const NamedArray& to, const std::string& path) {
  const std::vector<std::string> from_names = read_class_names(from, path);
  const std::vector<std::string> to_names = read_class_names(to, path);
  if (from_names == to_names) return;
  std::map<std::string_view, int64_t> indices;
  for (int64_t i = 0; i < std::ssize(to_names); ++i) indices.emplace(to_names[i], i);
  for (ArrayLabel& label : labels) {
    if (label.first < 0 || label.first >= std::ssize(from_names))
      fail(ErrorCode::kData, "expected labels from 0 to {} for {} in {}, found {}", std::ssize(from_names) - 1,
           from.text(), path, label.first);
    const auto found = indices.find(from_names[label.first]);
    if (found == indices.end())
      fail(ErrorCode::kData, "class \"{}\" of the test split of {} is not among the classes of the training split",
           from_names[label.first], path);
    label.first = found->second;
  }
}

/// Numbers the classes of a dataset that lists their `names`: `classes` then maps each integer label to itself. Returns
/// the names. Throws Error(kData) if a label is not an index into them.
std::vector<std::string> number_listed_classes(std::map<ArrayLabel, int32_t>& classes, const NamedArray& names,
                                               const std::string& path) {
  const int64_t lowest = classes.begin()->first.first;
  const int64_t highest = classes.rbegin()->first.first;
  std::vector<std::string> class_names = read_class_names(names, path);
  if (lowest < 0 || highest >= names.size())
    fail(ErrorCode::kData, "expected labels from 0 to {} for {} in {}, found {}", names.size() - 1, names.text(), path,
         lowest < 0 ? lowest : highest);
  for (auto& [label, index] : classes) index = static_cast<int32_t>(label.first);
  return class_names;
}

/// Numbers the classes of a dataset without a list of names: `classes` then maps the sorted labels to 0, 1, ... Returns
/// the labels, as text, for the class names. `strings` is true if the labels are strings, and not integers.
std::vector<std::string> number_unlisted_classes(std::map<ArrayLabel, int32_t>& classes, bool strings,
                                                 Findings& findings) {
  const int64_t lowest = classes.begin()->first.first;
  const int64_t highest = classes.rbegin()->first.first;
  std::vector<std::string> class_names;
  for (auto& [label, index] : classes) {
    index = static_cast<int32_t>(class_names.size());
    class_names.push_back(strings ? label.second : std::to_string(label.first));
  }
  if (!strings && (lowest != 0 || highest != std::ssize(classes) - 1))
    findings.push_back({Finding::kLayout,
                        fmt::format("The labels from {} to {} are the names of {} classes, which are numbered from 0.",
                                    lowest, highest, classes.size())});
  return class_names;
}

/// Sets the labels and class names of the splits. `names` lists the classes, and `test_names` those of a test split
/// that has its own list; either may be null.
void assign_labels(std::vector<ArraySplit>& splits, const NamedArray* names, const NamedArray* test_names,
                   std::optional<int64_t> column, const std::string& path, Findings& findings) {
  std::vector<std::vector<ArrayLabel>> labels;
  std::map<ArrayLabel, int32_t> classes;
  const bool strings = splits[0].labels->type.is_string();
  for (const ArraySplit& split : splits) {
    labels.emplace_back();
    if (!split.labels) continue;
    if (split.labels->type.is_string() != strings)
      fail(ErrorCode::kData, "expected labels of one type, found {} in {}",
           list_arrays({splits[0].labels, split.labels}), path);
    labels.back() = read_array_labels(*split.labels, split.raw.count, column, path);
    const bool is_test = &split != &splits[0];
    if (is_test && test_names) renumber(labels.back(), *test_names, *names, path);
    for (const ArrayLabel& label : labels.back()) classes.emplace(label, 0);
  }
  const std::vector<std::string> class_names =
      names ? number_listed_classes(classes, *names, path) : number_unlisted_classes(classes, strings, findings);
  for (size_t s = 0; s < splits.size(); ++s) {
    for (const ArrayLabel& label : labels[s]) splits[s].raw.labels.push_back(classes[label]);
    if (splits[s].labels) splits[s].raw.class_names = class_names;
  }
}

// ---- Masks, attributes and groups -----------------------------------------------------------------------------------

/// Returns the array with the masks, groups or attributes (`role`) of `samples`, or null. That is the array called
/// `wanted`, or if `wanted` is empty, the one of the same split whose name suggests the role. Throws Error(kData),
/// naming the command-line `flag`, if there are several, or if `wanted` does not exist.
const NamedArray* choose_annotation(const ArrayList& all, const NamedArray& samples, ArrayName::Role role,
                                    const std::string& wanted, const char* flag, const std::string& path) {
  if (wanted == "none" || wanted == "last-channel") return nullptr;
  const ArrayName::Split split = split_or_train(ArrayName(samples.name));
  const ArrayList found = arrays_where(all, [&](const NamedArray& array, const ArrayName& name) {
    if (!wanted.empty()) return array.name == wanted;
    // "patient" and "patient_id" name groups, but "patient_age" does not.
    const bool is_other_property =
        role == ArrayName::kGroups && !name.rest.empty() && name.rest != "id" && name.rest != "ids";
    return &array != &samples && name.role == role && split_or_train(name) == split && !is_other_property;
  });
  if (found.size() > 1 || (found.empty() && !wanted.empty()))
    fail(ErrorCode::kData, "expected one array for {} {} in {}, found {}; choose one with {} NAME", flag, wanted, path,
         list_arrays(found.empty() ? all : found), flag);
  return found.empty() ? nullptr : found[0];
}

/// Splits "NAME:COLUMN" into its parts.
std::pair<std::string, std::optional<int64_t>> split_column(const std::string& labels) {
  const size_t colon = labels.rfind(':');
  uint32_t column = 0;
  if (colon == labels.npos) return {labels, std::nullopt};
  const auto [end, error] = std::from_chars(labels.data() + colon + 1, labels.data() + labels.size(), column);
  if (error != std::errc() || *end != '\0') return {labels, std::nullopt};
  return {labels.substr(0, colon), column};
}

/// Says which arrays hold the training split. Those that it does not have are null.
struct ChosenArrays {
  std::vector<const NamedArray*> all;  ///< that were considered
  const NamedArray* samples = nullptr;
  const NamedArray* labels = nullptr;
  std::optional<int64_t> column;  ///< of `labels`, if the options name one
  const NamedArray* class_names = nullptr;
  const NamedArray* masks = nullptr;
  const NamedArray* groups = nullptr;
  std::vector<const NamedArray*> attributes;
  SampleAxes axes;  ///< of `samples`
};

/// Returns `arrays` without the latent vectors and their labels, which `agon sample` writes beside its samples.
ArrayList without_latents(const std::vector<NamedArray>& arrays) {
  ArrayList kept;
  for (const NamedArray& array : arrays) {
    const size_t rank = array.shape.size();
    const bool is_latent = (array.name == "latents" && rank == 2) || (array.name == "latent_labels" && rank == 1);
    if (arrays.size() == 1 || !is_latent) kept.push_back(&array);
  }
  return kept;
}

/// Returns the first array of strings among `all` whose name suggests the `role`, or null.
const NamedArray* first_array_of_names(const ArrayList& all, ArrayName::Role role) {
  for (const NamedArray* array : all)
    if (array->type.is_string() && ArrayName(array->name).role == role) return array;
  return nullptr;
}

/// Returns the arrays that options.attributes lists or, if it is empty, the one that is named like attributes.
ArrayList choose_attribute_arrays(const ArrayList& all, const NamedArray& samples, const std::string& path,
                                  const ReadOptions& options) {
  ArrayList attributes;
  // The comma turns an empty option into one empty name, for which choose_annotation() goes by the role.
  for (const std::string& name : split_names(options.attributes + ","))
    if (const NamedArray* array = choose_annotation(all, samples, ArrayName::kAttributes, name, "--attributes", path))
      attributes.push_back(array);
  return attributes;
}

/// Decides which of `arrays` hold the samples, labels, class names, masks, groups and attributes of the training split,
/// by their names, types and shapes. Throws Error(kData), naming `path`, if that is ambiguous.
ChosenArrays choose_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options) {
  ChosenArrays chosen;
  auto& [all, samples, labels, column, class_names, masks, groups, attributes, axes] = chosen;
  all = without_latents(arrays);
  std::string label_name;
  std::tie(label_name, column) = split_column(options.labels);
  samples = &choose_samples(all, label_name, path);
  labels = choose_labels(all, *samples, label_name, path);
  masks = choose_annotation(all, *samples, ArrayName::kMasks, options.masks, "--masks", path);
  groups = choose_annotation(all, *samples, ArrayName::kGroups, options.group_column, "--group-column", path);
  attributes = choose_attribute_arrays(all, *samples, path, options);

  // Segmentation and regression sets call their targets labels, too.
  const bool labels_are_images = labels && labels->shape.size() > 2 && labels->size() > labels->shape[0];
  if (labels_are_images && !masks) masks = std::exchange(labels, nullptr);
  if (labels && std::ranges::count(attributes, labels) > 0) labels = nullptr;
  if (options.masks == "none") masks = nullptr;
  const bool labels_may_index_names = labels && labels->type.is_number() && !column;
  if (labels_may_index_names) class_names = first_array_of_names(all, ArrayName::kClassNames);

  if (!samples->type.is_number())
    fail(ErrorCode::kData,
         "expected samples of real numbers, found {} in {}; save one plain array, with numpy.stack() or astype(). "
         "Pickled objects are never loaded, because that could run code",
         samples->text(), path);
  axes = interpret_axes(*samples, path);
  const bool are_2d_points = axes.channels == 2 && axes.width <= 1;
  if (axes.height == 1 && !are_2d_points) fail_no_images(*samples, path);
  return chosen;
}

/// Adds findings that name the arrays of the masks, attributes and groups.
void note_annotation_arrays(const ChosenArrays& chosen, Findings& findings) {
  if (chosen.masks) findings.push_back({Finding::kLayout, fmt::format("The masks are {}.", chosen.masks->text())});
  if (!chosen.attributes.empty())
    findings.push_back({Finding::kLayout, fmt::format("The attributes are {}.", list_arrays(chosen.attributes))});
  if (chosen.groups)
    findings.push_back({Finding::kLayout,
                        fmt::format("The groups {} stay on one side of the held-out split.", chosen.groups->text())});
}

/// Returns the array that is for `split` what `train_array` is for the training split; null if either is missing.
const NamedArray* array_for_split(const ChosenArrays& chosen, const NamedArray* train_array, const ArraySplit& split) {
  const bool is_train = split.samples == chosen.samples;
  if (!train_array || is_train) return train_array;
  return counterpart(chosen.all, *train_array, ArrayName(split.samples->name).split);
}

/// Reads the masks, groups, attributes and soft labels of the `splits`, and adds their arrays to `used`.
void read_array_annotations(const ChosenArrays& chosen, std::vector<ArraySplit>& splits, MaskDecoder& decoder,
                            const std::string& path, const ReadOptions& options, ArrayList& used) {
  const NamedArray* const attribute_names =
      chosen.attributes.empty() ? nullptr : first_array_of_names(chosen.all, ArrayName::kAttributeNames);
  used.push_back(attribute_names);
  for (ArraySplit& split : splits) {
    const NamedArray* const masks = array_for_split(chosen, chosen.masks, split);
    const NamedArray* const groups = array_for_split(chosen, chosen.groups, split);
    ArrayList attributes;
    for (const NamedArray* array : chosen.attributes) attributes.push_back(array_for_split(chosen, array, split));
    used.insert(used.end(), {masks, groups});
    used.insert(used.end(), attributes.begin(), attributes.end());

    if (masks) read_masks(*masks, decoder, split.raw, path);
    if (groups) read_groups(*groups, split.raw, path);
    const bool has_all_attributes = std::ranges::count(attributes, nullptr) == 0;
    if (has_all_attributes)
      read_attributes(attributes, attribute_names, /*are_named=*/!options.attributes.empty(), split.raw, path);
  }
  ArraySplit& train = splits[0];
  for (const NamedArray* array : chosen.all) {
    const bool may_be_soft_labels =
        train.labels && array->name == "soft_labels" && std::ranges::count(used, array) == 0;
    if (may_be_soft_labels && read_soft_labels(*array, train.raw, path)) used.push_back(array);
  }
}

/// Returns true for the array that options.conditions names, or one such as "conditions" or "test_conditions".
bool holds_conditions(const NamedArray& array, const ReadOptions& options) {
  const ArrayName name(array.name), wanted(options.conditions.empty() ? "conditions" : options.conditions);
  return name.word == wanted.word && name.rest == wanted.rest && array.shape.size() > 2;
}

/// Reads `arrays` that include condition images. The conditions are read as a separate dataset, whose splits are then
/// attached to those of the images. Throws Error(kData) if the counts differ, or if either holds floats.
RawSource read_paired_arrays(const std::vector<NamedArray>& arrays, const std::string& path,
                             const ReadOptions& options) {
  std::vector<NamedArray> others, conditions;
  for (const NamedArray& array : arrays) (holds_conditions(array, options) ? conditions : others).push_back(array);
  // Rename the conditions, so that read_arrays() takes them for the images of their split.
  for (NamedArray& array : conditions)
    array.name = std::array{"images", "train_images", "test_images", "val_images"}[ArrayName(array.name).split];
  RawSource source = read_arrays(others, path, options);
  RawSource condition_source =
      read_arrays(conditions, "the conditions of " + path,
                  {.window = options.window, .data_dependent = options.data_dependent, .masks = "none"});
  for (size_t i = 0; i < source.splits().size(); ++i) {
    RawSplit& split = *source.splits()[i];
    RawSplit* condition_split = i < condition_source.splits().size() ? condition_source.splits()[i] : nullptr;
    if (!condition_split || condition_split->count != split.count)
      fail(ErrorCode::kData, "expected a condition for each of the {} {} images in {}, found {}", split.count,
           i == 0 ? "training" : "test", path, condition_split ? condition_split->count : 0);
    if (condition_split->is_float() || split.is_float())
      fail(ErrorCode::kData,
           "expected images and conditions of integers in {}, found floats; save both as uint8, or append the "
           "conditions to the images as their last channels",
           path);
    split.conditions = std::make_shared<RawSplit>(*condition_split);
  }
  return source;
}

/// Moves the label array to the attributes if it holds no classes; see holds_attributes(). Throws Error(kData) if the
/// name of a label or attribute array suggests that it identifies people.
void settle_labels_and_attributes(ChosenArrays& chosen, const std::string& path, const ReadOptions& options) {
  const bool labels_are_attributes = chosen.labels && !chosen.column && holds_attributes(*chosen.labels, path);
  if (labels_are_attributes) chosen.attributes.push_back(std::exchange(chosen.labels, nullptr));
  if (options.attributes == "none") chosen.attributes.clear();
  for (const NamedArray* array : chosen.attributes) check_not_identifier(array->name, path);
  if (chosen.labels) check_not_identifier(chosen.labels->name, path);
}

/// Returns the training split, and then the test split or else the validation split, if there is one.
std::vector<ArraySplit> find_array_splits(const ChosenArrays& chosen) {
  std::vector<ArraySplit> splits{{chosen.samples, chosen.labels}};
  for (const ArrayName::Split split : {ArrayName::kTest, ArrayName::kValidation})
    if (const NamedArray* test = counterpart(chosen.all, *chosen.samples, split); test && splits.size() == 1)
      splits.push_back({test, chosen.labels ? counterpart(chosen.all, *chosen.labels, split) : nullptr});
  return splits;
}

/// Gives `split` its reader, shape and keys. Throws Error(kData) if its samples are unlike the training samples.
void open_array_split(ArraySplit& split, const ChosenArrays& chosen, const std::string& path, Findings& findings) {
  const NamedArray& samples = *chosen.samples;
  const SampleAxes& axes = chosen.axes;
  const std::vector<int64_t>& shape = split.samples->shape;
  const bool is_alike = split.samples->size() >= 1 && split.samples->type.name() == samples.type.name() &&
                        !shape.empty() &&
                        std::equal(shape.begin() + 1, shape.end(), samples.shape.begin() + 1, samples.shape.end());
  if (!is_alike)
    fail(ErrorCode::kData, "expected test samples like {}, found {} in {}", samples.text(), split.samples->text(),
         path);
  if (split.samples != &samples)
    findings.push_back({Finding::kLayout, fmt::format("The test split is {}{}.", split.samples->text(),
                                                      chosen.labels && !split.labels ? ", without labels" : "")});
  split.reader = std::make_shared<const SampleReader>(*split.samples, axes, path);
  split.raw = {.name = path, .count = shape[0], .channels = axes.channels, .height = axes.height, .width = axes.width};
  split.raw.keys = [reader = split.reader, channels = axes.channels, path] {
    return sample_keys(*reader, channels, path);
  };
}

/// Returns the array with the test split's own list of classes; null unless both splits have a list.
const NamedArray* find_test_class_names(const ChosenArrays& chosen) {
  if (!chosen.class_names) return nullptr;
  const ArrayList found = arrays_where(chosen.all, [](const NamedArray& array, const ArrayName& name) {
    return name.split == ArrayName::kTest && name.rest == "classnames" && array.type.is_string();
  });
  return found.empty() ? nullptr : found[0];
}

/// Adds a finding that lists the arrays that are not `used`. Returns true if there are any besides "provenance".
bool note_unused_arrays(const ChosenArrays& chosen, const ArrayList& used, Findings& findings) {
  ArrayList unused = chosen.all;
  std::erase_if(unused, [&](const NamedArray* array) { return std::ranges::count(used, array) > 0; });
  if (!unused.empty())
    findings.push_back({Finding::kLayout, fmt::format("Not used: {}{}.", list_arrays(unused),
                                                      chosen.labels ? "" : "; --labels NAME selects labels")});
  return std::ranges::any_of(
      unused, [](const NamedArray* array) { return array->name != "provenance" || !array->type.is_string(); });
}

}  // namespace

RawSource read_arrays(const std::vector<NamedArray>& arrays, const std::string& path, const ReadOptions& options) {
  if (std::ranges::any_of(arrays, [&](const NamedArray& array) { return holds_conditions(array, options); }))
    return read_paired_arrays(arrays, path, options);
  if (!options.site_column.empty())
    fail(ErrorCode::kUsage, "--site-column applies to image files with a table, not to the arrays of {}", path);
  if (options.windows_each_file())
    fail(ErrorCode::kUsage, "--window each applies to image files, not to the arrays of {}", path);
  ChosenArrays chosen = choose_arrays(arrays, path, options);
  settle_labels_and_attributes(chosen, path, options);
  const NamedArray& samples = *chosen.samples;
  const NamedArray* const labels = chosen.labels;
  const SampleAxes& axes = chosen.axes;
  std::vector<ArraySplit> splits = find_array_splits(chosen);

  Findings findings{{Finding::kLayout, fmt::format("The array {} is read as {}{}.", samples.text(), axes.names,
                                                   axes.hint.empty() ? "" : " by assumption; " + axes.hint)}};
  if (labels) findings.push_back({Finding::kLayout, fmt::format("The labels are {}.", labels->text())});
  ArrayList used;  // The user is told about all others.
  for (ArraySplit& split : splits) {
    open_array_split(split, chosen, path, findings);
    used.insert(used.end(), {split.samples, split.labels});
  }
  const bool holds_pixels = !samples.type.is_float() && axes.is_image();
  if (holds_pixels)
    read_as_pixels(splits, path, options, findings);
  else
    read_as_floats(splits, axes, path, options, findings);
  survey_values(splits, axes, options, findings);
  if (labels) {
    const NamedArray* const test_names = find_test_class_names(chosen);
    used.insert(used.end(), {chosen.class_names, test_names});
    assign_labels(splits, chosen.class_names, test_names, chosen.column, path, findings);
  }

  MaskDecoder decoder(options);
  read_array_annotations(chosen, splits, decoder, path, options, used);
  note_annotation_arrays(chosen, findings);
  const bool may_hide_mask = holds_pixels && !chosen.masks && options.masks.empty() && axes.channels > 1;
  if (may_hide_mask) warn_about_mask_channel(*splits[0].reader, axes, findings);

  const bool has_unused_arrays = note_unused_arrays(chosen, used, findings);
  splits[0].raw.findings = std::move(findings);
  RawSource source{.train = std::move(splits[0].raw)};
  source.has_unused_arrays = has_unused_arrays;
  if (splits.size() > 1) source.test = std::move(splits[1].raw);
  if (chosen.masks) decoder.finish(source);
  return source;
}

}  // namespace agon
