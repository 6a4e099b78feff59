#include "datasets/import/masks/mask_decoder.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <map>

#include "datasets/formats/parallel.h"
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

/// Returns true if a mask is white on black, apart from noise and soft edges.
bool is_noisy_binary(std::span<const double> values, int64_t width) {
  const auto is_between = [&](int64_t i) { return mask_level(values[i]) >= 64 && mask_level(values[i]) < 192; };
  double brightest = 0;
  for (int64_t i = 0; i < std::ssize(values); ++i) {
    const double level = mask_level(values[i]);
    brightest = std::max(brightest, level);
    const auto color = static_cast<int32_t>(values[i]);
    if (color >= kFirstColor && level - std::min({color >> 16 & 255, color >> 8 & 255, color & 255}) > 64) return false;
    if (i <= width || i + width + 1 >= std::ssize(values)) continue;
    const std::array around{i, i - width - 1, i - width + 1, i + width - 1, i + width + 1};
    if (std::ranges::all_of(around, is_between)) return false;  // an area of a third class
  }
  return brightest == 0 || brightest >= 128;
}

}  // namespace

std::vector<uint8_t> MaskDecoder::decode(std::span<const double> values, int64_t width, bool is_lossy,
                                         const std::string& where) {
  const std::optional<double> threshold = options_.mask_threshold;
  const std::vector<int32_t>& listed = options_.mask_classes;
  is_lossy &= !threshold;
  if (is_lossy && !is_noisy_binary(values, width))
    fail(ErrorCode::kData,
         "{} is a JPEG file and not white on black, so its classes cannot be told from noise; save the masks as PNG, "
         "or {}",
         where, kThresholdAdvice);
  std::map<int32_t, uint8_t> classes;  // by value
  std::vector<uint8_t> mask;
  for (double value : values) {
    if (threshold && !std::isnan(value)) value = mask_level(value) >= *threshold;
    if (is_lossy) value = mask_level(value) >= 128 ? 255 : 0;
    if (value != std::floor(value) || std::abs(value) >= 2 * kFirstColor)
      fail(ErrorCode::kData, "expected integer classes in the mask {}, found {:g}; {}", where, value, kThresholdAdvice);
    const auto [entry, is_new] = classes.try_emplace(static_cast<int32_t>(value));
    if (is_new && std::ssize(classes) > kMaxMaskClasses)
      fail(
          ErrorCode::kData,
          "expected at most {} classes in the mask {}, found more values, as soft edges or numbered instances have; {}",
          kMaxMaskClasses, where, kThresholdAdvice);
    const auto place = std::ranges::find(listed, entry->first);
    if (is_new && !listed.empty() && place == listed.end())
      fail(ErrorCode::kData, "expected only the values {} (--mask-classes) in the mask {}, found {}; list it too",
           mask_values_text(listed), where, mask_values_text(std::array{entry->first}));
    if (is_new)  // finish() checks that a value beyond a byte is the only foreground
      entry->second = static_cast<uint8_t>(!listed.empty() ? place - listed.begin() : value > 255 ? 1 : entry->first);
    mask.push_back(entry->second);
  }
  const std::lock_guard lock(mutex_);
  for (const auto& [value, index] : classes) values_.insert(value);
  lossy_ += is_lossy;
  return mask;
}

void MaskDecoder::finish(RawSource& source) const {
  constexpr size_t kMaxLevelsBelowWhite = 8;
  std::vector<std::string>& notes = source.train.notes;
  std::vector<int32_t> found(values_.begin(), values_.end());
  const auto refuse = [&](const char* doubt) {
    fail(
        ErrorCode::kData,
        "the masks of {} have the values {:.200}, {}; list the classes with the background first, as in --mask-classes "
        "'{:.200}', or {}",
        source.train.name, mask_values_text(found), doubt, mask_values_text(found), kThresholdAdvice);
  };
  std::vector<uint8_t> values;
  if (!options_.mask_classes.empty() || options_.mask_threshold) {
    while (values.size() < std::max<size_t>(2, options_.mask_classes.size()))
      values.push_back(static_cast<uint8_t>(values.size()));
    notes.push_back(options_.mask_threshold
                        ? fmt::format("Mask values from {:g} on are the foreground.", *options_.mask_threshold)
                        : fmt::format("The mask values {} are the classes 0 to {}.",
                                      mask_values_text(options_.mask_classes), values.back()));
  } else {
    if (found.front() != 0) refuse("so that the background is not obvious");
    if (found.back() > 255 && found.size() > 2) refuse("whose order is not obvious");
    if (std::ssize(found) > kMaxMaskClasses || (found.back() == 255 && found.size() > kMaxLevelsBelowWhite))
      refuse("which may be soft edges");
    if (found.back() == 255 && found.size() > 2 && found[1] == 1)
      refuse("of which 255 may be a class, a border to ignore, or the same as 1");
    for (const int32_t value : found) values.push_back(static_cast<uint8_t>(value > 255 ? 1 : value));
    notes.push_back(found.size() == 1
                        ? "All masks are empty."
                        : fmt::format("The masks have the values {}{}; 0 is the background.", mask_values_text(found),
                                      found.back() > 255 ? ", read as 0,1" : ""));
    if (found.back() > 255) source.train.pixel_info.mask_foreground = mask_values_text(std::array{found.back()});
  }
  if (lossy_ > 0) notes.push_back(fmt::format("The noise in {} JPEG masks was removed by a threshold of 128.", lossy_));
  for (RawSplit* split : source.splits())
    if (split->annotations.masks) split->annotations.mask_values = values;
}

void split_off_masks(RawSource& source, const ReadOptions& options) {
  MaskDecoder decoder(options);
  for (RawSplit* split : source.splits()) {
    if (split->is_float() || split->channels < 2 || split->annotations.masks)
      fail(
          ErrorCode::kData,
          "--masks last-channel expects 8-bit images of several channels and no other masks, unlike {}; save the masks "
          "as an array \"masks\"",
          split->name);
    const int64_t area = split->height * split->width, bytes = split->image_bytes();
    const auto masks = split->annotations.masks = std::make_shared<std::vector<uint8_t>>(split->count * area);
    ParallelPass("reading the masks of " + split->name, split->count).run(split->count, [&](int64_t i) {
      std::vector<uint8_t> image(bytes);
      split->image(i, image.data());
      const std::vector<double> values(image.end() - area, image.end());
      std::ranges::copy(decoder.decode(values, split->width, false, fmt::format("{} of {}", i, split->name)),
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
