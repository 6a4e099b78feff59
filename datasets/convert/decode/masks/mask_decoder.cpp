#include "datasets/convert/decode/masks/mask_decoder.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <bitset>
#include <cmath>
#include <map>

#include "datasets/convert/doubt.h"
#include "datasets/masks.h"
#include "datasets/parallel.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int32_t kFirstColor = mask_color(0, 0, 1);
constexpr const char* kThresholdAdvice = "pass --mask-threshold T to make all values from T on the foreground";

/// Returns the largest channel of a mask_color(), and any other value unchanged.
double mask_level(double value) {
  if (!(value >= kFirstColor && value < 2 * kFirstColor)) return value;
  const auto color = static_cast<int32_t>(value);
  return std::max({color >> 16 & 255, color >> 8 & 255, color & 255});
}

/// Formats values as --mask-classes takes them.
template <class Values>
std::string mask_values_text(const Values& values) {
  std::vector<std::string> texts;
  for (const int32_t value : values)
    texts.push_back(value >= kFirstColor ? fmt::format("#{:06x}", value & 0xffffff) : std::to_string(value));
  return fmt::format("{}", fmt::join(texts, ","));
}

/// Returns the color of a class in the palette of Pascal VOC, which DAVIS and labelme use too.
constexpr int32_t voc_color(int index) {
  int rgb[3] = {};
  for (int bit = 0; bit < 8; ++bit) rgb[bit % 3] |= (index >> bit & 1) << (7 - bit / 3);
  return mask_color(rgb[0], rgb[1], rgb[2]);
}

/// Lists the values that usually mean void: Cityscapes', PyTorch's ignore_index, and the borders of Pascal VOC.
constexpr std::array kVoidValues{-1, -100, voc_color(255)};

/// Returns true if the mask `values` [height, width] is white on black, apart from noise and soft edges: it has no
/// strong colors, no area of middle gray, and is either all black or somewhere at least half white.
bool is_noisy_binary(std::span<const double> values, int64_t width) {
  const auto is_between = [&](int64_t i) { return mask_level(values[i]) >= 64 && mask_level(values[i]) < 192; };
  double brightest = 0;
  for (int64_t i = 0; i < std::ssize(values); ++i) {
    const double level = mask_level(values[i]);
    brightest = std::max(brightest, level);
    const auto color = static_cast<int32_t>(values[i]);
    if (color >= kFirstColor && level - std::min({color >> 16 & 255, color >> 8 & 255, color & 255}) > 64) return false;
    if (i <= width || i + width + 1 >= std::ssize(values)) continue;
    // The pixel and its four diagonal neighbors.
    const std::array around{i, i - width - 1, i - width + 1, i + width - 1, i + width + 1};
    if (std::ranges::all_of(around, is_between)) return false;  // an area of a third class
  }
  return brightest == 0 || brightest >= 128;
}

/// Returns true if the `index` of a mask is the center of 3 x 3 equal values.
bool is_inside_area(const auto& mask, int64_t index, int64_t width) {
  if (index <= width || index + width + 1 >= std::ssize(mask)) return false;
  return std::ranges::all_of(std::array{int64_t{1}, width - 1, width, width + 1}, [&](int64_t step) {
    return mask[index - step] == mask[index] && mask[index + step] == mask[index];
  });
}

/// Returns true if a mask is black and white, with many grays that fill no area, as resizing and anti-aliasing leave.
bool has_soft_edges(std::span<const double> values, int64_t width) {
  if (std::ranges::all_of(values, [](double value) { return value <= 1 || value == 255; })) return false;
  std::bitset<256> levels;
  for (int64_t i = 0; i < std::ssize(values); ++i) {
    const double value = values[i];
    if (value == 0) continue;
    if (!(value > 0 && value <= 255) || (value < 250 && is_inside_area(values, i, width))) return false;
    levels.set(static_cast<size_t>(value));
  }
  return levels.count() > 8 && (levels >> 250).any() && is_noisy_binary(values, width);
}

/// Rounds a value of the mask `where` to an integer. Throws Error(kData) unless it is almost one.
int32_t integer_mask_value(double value, const std::string& where) {
  constexpr double kTolerance = 0.01;  // Floats that are stored as int16 with a slope come back as 0.99998.
  const double whole = std::round(value);
  if (!(std::abs(value - whole) <= kTolerance) || std::abs(whole) >= 2 * kFirstColor)
    fail(ErrorCode::kData, "expected integer classes in the mask {}, found {:g}; {}", where, value, kThresholdAdvice);
  return static_cast<int32_t>(whole);
}

/// Returns true if the sorted mask `values` are small class numbers and 255, as in {0, 1, 2, 255}. The 255 may then
/// mark ignored pixels, and not a class.
bool has_odd_white(const std::vector<int32_t>& values) {
  // Lower values are numbers of classes, and not grays that are meant to be seen.
  constexpr int32_t kDarkestLevel = 50;
  return values.size() > 2 && values.back() == 255 && values.end()[-2] < kDarkestLevel;
}

/// Returns a finding that lists the values `found`, and their `classes` if those differ.
Finding mask_values_finding(const std::vector<int32_t>& found, const std::map<int32_t, uint8_t>& classes,
                            const DecodeOptions& options) {
  std::vector<int32_t> numbers;
  for (const int32_t value : found) numbers.push_back(classes.at(value));
  // A site may have no image that shows the foreground.
  return {found.size() == 1 && options.data_dependent ? Finding::kDoubtfulMasks : Finding::kMasks,
          found.back() == 0
              ? "All masks are empty; check --masks, --mask-classes and --mask-threshold"
              : fmt::format("The masks have the values {}{}; 0 is the background.", mask_values_text(found),
                            numbers == found ? "" : ", read as " + mask_values_text(numbers))};
}

/// Replaces each code in the masks of `source` by class_by_code[code].
void replace_mask_codes(RawSource& source, const std::array<uint8_t, 256>& class_by_code) {
  for (RawSplit* split : source.splits())
    if (split->annotations.masks)
      for (uint8_t& pixel : *split->annotations.masks) pixel = class_by_code[pixel];
}

/// Returns a finding on the `classes` classes that --mask-threshold or --mask-classes defines.
Finding stated_mask_classes_finding(const DecodeOptions& options, size_t classes) {
  if (options.mask_threshold)
    return {Finding::kMasks, fmt::format("Mask values from {:g} on are the foreground.", *options.mask_threshold)};
  return {Finding::kMasks, fmt::format("The mask values {} are the classes 0 to {}.",
                                       mask_values_text(options.mask_classes), classes - 1)};
}

/// Returns a sentence on the `ignored` mask values, to append to the finding on the classes.
std::string ignored_values_sentence(const std::set<int32_t>& ignored) {
  return fmt::format(" Pixels with {} are ignored as not annotated.",
                     ignored.size() > 16 ? fmt::format("{} other values", ignored.size()) : mask_values_text(ignored));
}

}  // namespace

MaskDecoder::MaskDecoder(const DecodeOptions& options, std::vector<int32_t> declared_ignore)
    : options_(options), ignore_(std::move(declared_ignore)) {
  std::ranges::copy(options.mask_ignore, std::back_inserter(ignore_));
  if (!options.mask_classes.empty()) std::ranges::copy(kVoidValues, std::back_inserter(ignore_));
  std::erase_if(ignore_, [&](int32_t value) { return std::ranges::count(options.mask_classes, value) > 0; });
}

uint8_t MaskDecoder::code_of(int32_t value, const std::string& where) {
  const std::vector<int32_t>& listed = options_.mask_classes;
  const auto place = std::ranges::find(listed, value);
  const bool is_ignored = std::ranges::count(ignore_, value) > 0;
  if (!listed.empty() && place == listed.end() && !is_ignored)
    fail(ErrorCode::kData,
         "expected only the values {0} (--mask-classes) in the mask {1}, found {2}; list it too, or pass --mask-ignore "
         "'{2}' if such pixels are not annotated",
         mask_values_text(listed), where, mask_values_text(std::array{value}));
  const std::lock_guard lock(mutex_);
  const auto [entry, is_new] = codes_.try_emplace(value);
  uint8_t& code = entry->second;
  if (!is_new) return code;
  if (is_ignored)
    code = kIgnoredPixel;
  else if (!listed.empty())
    code = static_cast<uint8_t>(place - listed.begin());
  else if (value == 0)
    code = 0;
  else
    code = next_code_++;  // The codes wrap around only if there are so many values that finish() refuses them.
  return code;
}

bool MaskDecoder::needs_rounding(std::span<const double> values, int64_t width, bool is_lossy,
                                 const std::string& where) const {
  if (options_.mask_threshold) return false;
  if (is_lossy && !is_noisy_binary(values, width))
    fail(ErrorCode::kData,
         "{} is a JPEG file and not white on black, so its classes cannot be told from noise; save the masks as PNG, "
         "name them with --conditions if they are photos, or {}",
         where, kThresholdAdvice);
  if (is_lossy) return true;
  // The user's options must not name any gray between black and white, which rounding would remove.
  const auto is_black_or_white = [](int32_t value) { return value % 255 == 0; };
  const bool may_be_binary =
      options_.mask_ignore.empty() && std::ranges::all_of(options_.mask_classes, is_black_or_white);
  return may_be_binary && has_soft_edges(values, width);
}

std::array<MaskDecoder::Use, 256> MaskDecoder::count_uses(const std::vector<uint8_t>& mask, int64_t width) {
  std::array<Use, 256> uses;
  // Visit each run [p, end) of equal codes.
  for (int64_t p = 0, end = 0; p < std::ssize(mask); p = end) {
    Use& use = uses[mask[p]];
    end = p + 1;
    while (end < std::ssize(mask) && mask[end] == mask[p]) ++end;
    use.pixels += end - p;
    for (int64_t i = p + 1; i + 1 < end && !use.has_area; ++i) use.has_area = is_inside_area(mask, i, width);
  }
  return uses;
}

void MaskDecoder::record_mask(const std::array<Use, 256>& uses, const std::map<int32_t, uint8_t>& codes_by_value,
                              bool is_rounded, const std::string& where) {
  const std::lock_guard lock(mutex_);
  // Resizing such masks would take long, only for finish() to refuse them.
  if (std::ssize(codes_by_value) > 2 * kMaxMaskClasses) {
    std::vector<int32_t> found;
    for (const auto& [value, code] : codes_by_value) found.push_back(value);
    refuse("the dataset, such as " + where + ",", found, "which may be soft edges or numbered instances",
           /*are_soft=*/true);
  }
  lossy_ += is_rounded;
  ++masks_;
  for (size_t code = 0; code < uses.size(); ++code) {
    uses_[code].pixels += uses[code].pixels;
    uses_[code].masks += uses[code].pixels > 0;
    uses_[code].has_area |= uses[code].has_area;
  }
  // Vote on what 255 means: beside other classes it may mark their borders, and alone it is the foreground.
  if (codes_by_value.contains(255)) {
    const bool has_other_foreground = codes_by_value.size() - codes_by_value.count(0) > 1;
    white_beside_ += has_other_foreground ? 1 : -1;
  }
}

std::vector<uint8_t> MaskDecoder::decode(std::span<const double> values, int64_t width, bool is_lossy,
                                         const std::string& where) {
  const std::optional<double> threshold = options_.mask_threshold;
  const bool is_rounded = needs_rounding(values, width, is_lossy, where);
  std::map<int32_t, uint8_t> codes_by_value;  // of this mask; spares most lookups in the shared codes_
  const auto decode_value = [&](double value) -> uint8_t {
    if (threshold && !std::isnan(value) && std::ranges::count(ignore_, value) == 0)
      return mask_level(value) >= *threshold;
    if (is_rounded) value = mask_level(value) >= 128 ? 255 : 0;
    const auto [entry, is_new] = codes_by_value.try_emplace(integer_mask_value(value, where));
    if (is_new && codes_by_value.size() > 256)
      fail(ErrorCode::kData,
           "expected at most {} classes in the mask {}, found more values, as soft edges or numbered instances have; "
           "name them with --conditions if they are photos, or {}",
           kMaxMaskClasses, where, kThresholdAdvice);
    if (is_new) entry->second = code_of(entry->first, where);
    return entry->second;
  };
  std::vector<uint8_t> mask(values.size());
  for (size_t p = 0; p < mask.size(); ++p)
    mask[p] = p > 0 && values[p] == values[p - 1] ? mask[p - 1] : decode_value(values[p]);
  record_mask(count_uses(mask, width), codes_by_value, is_rounded, where);
  return mask;
}

std::vector<int32_t> MaskDecoder::take_strays(std::vector<int32_t>& found) const {
  int64_t total_pixels = 0;
  int64_t background_pixels = 0;  // those of the most frequent value
  for (const int32_t value : found) {
    total_pixels += pixels_of(value);
    background_pixels = std::max(background_pixels, pixels_of(value));
  }
  const int64_t foreground_pixels = total_pixels - background_pixels;
  const bool are_class_numbers = !found.empty() && found.back() < 128;  // rather than gray levels
  int64_t stray_pixels = 0;
  std::vector<int32_t> strays;
  std::vector<int32_t> classes;
  for (const int32_t value : found) {
    const Use& use = uses_[codes_.at(value)];
    // A value that fills no area may still be a class of points or thin lines, if it is common and has the next number.
    const bool is_in_many_masks = 4 * use.masks > masks_;
    const bool has_several_pixels_per_mask = use.pixels >= 5 * use.masks;
    const bool is_common = is_in_many_masks || has_several_pixels_per_mask;
    const bool is_next_number = are_class_numbers && !classes.empty() && value == classes.back() + 1;
    const bool is_regular = value == 0 || (is_common && is_next_number);
    const bool is_tiny = 100 * use.pixels < foreground_pixels;  // below 1% of the foreground
    const bool is_stray = is_tiny && !use.has_area && !is_regular;
    (is_stray ? strays : classes).push_back(value);
    if (is_stray) stray_pixels += use.pixels;
  }
  const bool are_codes_exhausted = codes_.size() >= kIgnoredPixel;
  const bool are_too_many_for_accident = 20 * stray_pixels > foreground_pixels;  // over 5% of the foreground
  if (are_codes_exhausted || are_too_many_for_accident) return {};
  found = classes;
  return strays;
}

void MaskDecoder::refuse(const std::string& source, std::vector<int32_t> found, const std::string& doubt,
                         bool are_soft) const {
  const std::string problem = fmt::format(
      "the masks of {} have the values {}{}, {}.\n--mask-classes lists the classes with the background first, "
      "--mask-ignore the values that are not annotated, and --mask-threshold T makes all values from T on the "
      "foreground.",
      source, mask_values_text(std::span(found).first(std::min<size_t>(found.size(), 16))),
      found.size() > 16 ? " and more" : "", doubt);
  std::vector<std::string> flags;  // that are suggested
  std::string purpose;
  if (are_soft) {
    // Instances fill areas, and all are foreground. The grays of soft edges do not, and are cut at half brightness.
    const auto has_area = [&](int32_t value) { return uses_[codes_.at(value)].has_area; };
    const bool are_instances = 2 * std::ranges::count_if(found, has_area) > std::ssize(found);
    const int half_brightness = std::max(1, static_cast<int>(mask_level(found.back()) + 1) / 2);
    flags = {"--mask-threshold", std::to_string(are_instances ? 1 : half_brightness)};
    purpose = "make them binary";
  } else {
    std::vector<int32_t> ignored;
    for (const auto& [value, code] : codes_)
      if (!std::ranges::binary_search(found, value)) ignored.push_back(value);
    // Without a 0, or in a binary mask that may be inverted, suggest the most frequent value as the background, which
    // --mask-classes lists first.
    const auto most_frequent = std::ranges::max_element(found, {}, [&](int32_t value) { return pixels_of(value); });
    if (found[0] != 0 || found.size() == 2) std::rotate(found.begin(), most_frequent, most_frequent + 1);
    if (found.size() == 1) found.insert(found.begin(), 0);  // A single value would become the background.
    flags = {"--mask-classes", mask_values_text(found)};
    if (!ignored.empty()) flags.insert(flags.end(), {"--mask-ignore", mask_values_text(ignored)});
    purpose = fmt::format("read {} as the background", mask_values_text(std::array{found[0]}));
  }
  std::vector<std::string> quoted;
  std::ranges::transform(flags, std::back_inserter(quoted), shell_quote);
  throw DoubtError(problem, fmt::format("To {}, pass {}", purpose, fmt::join(quoted, " ")), purpose, flags);
}

void MaskDecoder::check_values_are_obvious(RawSplit& train, const std::vector<int32_t>& found) const {
  constexpr size_t kMaxLevelsBelowWhite = 8;
  const bool are_declared = !train.pixel_info.mask_classes.empty();
  if (found.empty()) fail(ErrorCode::kData, "expected annotated pixels in the masks of {}, found none", train.name);
  const auto has_area = [&](int32_t value) { return uses_[codes_.at(value)].has_area; };
  const bool are_too_many = std::ssize(found) > kMaxMaskClasses;
  const bool are_many_grays = found.back() == 255 && found.size() > kMaxLevelsBelowWhite;
  if (are_too_many || are_many_grays)
    refuse(train.name, found, "which may be soft edges or numbered instances",
           /*are_soft=*/are_too_many || !std::ranges::all_of(found, has_area));
  if (found.front() != 0 && !are_declared) refuse(train.name, found, "so that the background is not obvious");
  const bool seems_inverted = found.size() == 2 && !are_declared && pixels_of(found[1]) > 3 * pixels_of(0);
  if (seems_inverted) {
    const std::string doubt =
        fmt::format("{}% of the pixels are foreground, which --mask-classes '{}' confirms",
                    100 * pixels_of(found[1]) / (pixels_of(found[1]) + pixels_of(0)), mask_values_text(found));
    if (!options_.reads_generated_samples) refuse(train.name, found, "and " + doubt);
    train.findings.push_back(
        {Finding::kDoubtfulMasks, doubt + "; for black on white, list the two the other way round"});
  }
}

std::map<int32_t, uint8_t> MaskDecoder::number_values(RawSplit& train, const std::vector<int32_t>& found,
                                                      const std::set<int32_t>& ignored) const {
  std::map<int32_t, uint8_t> classes;
  const bool has_colors = found.back() >= kFirstColor;
  if (has_colors)
    for (int index = 0; index < kMaxMaskClasses; ++index)
      if (std::ranges::count(found, voc_color(index)) > 0) classes[voc_color(index)] = static_cast<uint8_t>(index);
  // Two colors are a binary mask, unless it has the borders of Pascal VOC.
  const bool is_binary = found.size() == 2 && !ignored.contains(voc_color(255));
  const bool has_voc_palette = classes.size() >= found.size() && !is_binary;
  if (has_voc_palette) return classes;

  // A value can be its own class number if it fits a byte, and is not needed to mark ignored pixels.
  const bool is_too_high = found.back() >= (ignored.empty() ? 256 : kIgnoredPixel);
  if (is_too_high && found.size() > 2) refuse(train.name, found, "whose order is not obvious");
  for (const int32_t value : found) classes[value] = static_cast<uint8_t>(is_too_high ? value > 0 : value);
  if (found.back() > 255) train.pixel_info.mask_foreground = mask_values_text(std::array{found.back()});
  return classes;
}

std::map<int32_t, uint8_t> MaskDecoder::guess_classes(RawSplit& train, std::set<int32_t>& ignored) const {
  std::vector<int32_t> found;
  for (const auto& [value, code] : codes_)
    if (!ignored.contains(value)) found.push_back(value);
  const auto ignore_if = [&](const auto& condition) {
    std::ranges::copy_if(found, std::inserter(ignored, ignored.end()), condition);
    std::erase_if(found, condition);
  };
  if (found.size() > 2)  // Beside a single value, -1 may be the background.
    ignore_if([](int32_t value) { return std::ranges::count(kVoidValues, value) > 0; });
  const bool are_declared = !train.pixel_info.mask_classes.empty();
  const std::vector<int32_t> strays = are_declared ? std::vector<int32_t>() : take_strays(found);
  const bool white_is_odd = has_odd_white(found);
  // A 255 that mostly occurs together with other classes marks their borders, as in Pascal VOC.
  if (white_is_odd && white_beside_ > 0) ignore_if([](int32_t value) { return value == 255; });

  check_values_are_obvious(train, found);
  if (white_is_odd && found.back() == 255)
    refuse(train.name, found, "of which 255 may be a class, a border to ignore, or the same as 1",
           /*are_soft=*/found.size() == 3);

  // Stray values are ignored, unless a class of a multi-class mask needs the value that marks ignored pixels.
  const bool can_ignore = found.size() == 2 || found.back() != kIgnoredPixel;
  if (can_ignore) ignored.insert(strays.begin(), strays.end());
  std::map<int32_t, uint8_t> classes = number_values(train, found, ignored);
  if (!can_ignore && !strays.empty()) {
    for (const int32_t value : strays) classes[value] = 0;
    train.findings.push_back({Finding::kMasks, fmt::format("A few stray pixels with {:.100} count as background.",
                                                           mask_values_text(strays))});
  }
  train.findings.push_back(mask_values_finding(found, classes, options_));
  return classes;
}

void MaskDecoder::finish(RawSource& source) const {
  Findings& findings = source.train.findings;
  std::set<int32_t> ignored;
  for (const int32_t value : ignore_)
    if (codes_.contains(value)) ignored.insert(value);
  std::set<uint8_t> values{0};
  if (!options_.mask_classes.empty() || options_.mask_threshold) {
    // The user has defined the classes, so the codes already are the classes 0, 1, ...
    const size_t classes = std::max<size_t>(2, options_.mask_classes.size());
    for (size_t number = 1; number < classes; ++number) values.insert(static_cast<uint8_t>(number));
    findings.push_back(stated_mask_classes_finding(options_, classes));
  } else {
    std::array<uint8_t, 256> class_by_code;
    class_by_code.fill(kIgnoredPixel);
    for (const auto& [value, number] : guess_classes(source.train, ignored)) {
      class_by_code[codes_.at(value)] = number;
      values.insert(number);
    }
    replace_mask_codes(source, class_by_code);
  }
  Finding& finding_on_classes = findings.back();  // Both branches add it last.
  if (!ignored.empty()) finding_on_classes.text += ignored_values_sentence(ignored);

  if (options_.mask_threshold && uses_[1].pixels > 3 * uses_[0].pixels)
    findings.push_back(
        {Finding::kMasks, "Over three quarters of the masks are foreground; check them with agon data preview."});
  if (lossy_ > 0)
    findings.push_back(
        {Finding::kMasks,
         fmt::format("The noise or soft edges of {} masks were removed by a threshold of 128.", lossy_)});
  for (RawSplit* split : source.splits())
    if (split->annotations.masks) split->annotations.mask_values.assign(values.begin(), values.end());
}

void split_off_masks(RawSource& source, const DecodeOptions& options) {
  MaskDecoder decoder(options);
  for (RawSplit* split : source.splits()) {
    if (split->is_float() || split->channels < 2 || split->annotations.masks)
      fail(
          ErrorCode::kData,
          "--masks last-channel expects 8-bit images of several channels and no other masks, unlike {}; save the masks "
          "as an array \"masks\"",
          split->name);
    const int64_t area = split->height * split->width, bytes = split->image_bytes();
    const auto masks = split->annotations.masks = std::make_shared<SampleBuffer>(split->count * area);
    ParallelPass("reading the masks of " + split->name, split->count).run(split->count, [&](int64_t i) {
      std::vector<uint8_t> image(bytes);
      split->image(i, image.data());
      const std::vector<double> values(image.end() - area, image.end());
      std::ranges::copy(
          decoder.decode(values, split->width, /*is_lossy=*/false, fmt::format("{} of {}", i, split->name)),
          masks->begin() + i * area);
    });
    --split->channels;
    split->image = [area, bytes, original = std::move(split->image)](int64_t index, uint8_t* pixels) {
      std::vector<uint8_t> image(bytes);
      original(index, image.data());
      std::copy_n(image.begin(), bytes - area, pixels);
    };
  }
  decoder.finish(source);
}

}  // namespace agon
