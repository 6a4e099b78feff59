#include "datasets/formats/masks.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <map>
#include <set>

#include "datasets/class_names.h"
#include "datasets/formats/parallel.h"
#include "datasets/formats/pixel_info.h"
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

/// Returns the number of pixels of a mask that have each value.
std::array<int64_t, 256> mask_areas(std::span<const uint8_t> mask) {
  std::array<int64_t, 256> areas{};
  for (const uint8_t value : mask) ++areas[value];
  return areas;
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
    if (found.back() > 255) set_pixel_info(notes, "mask foreground", mask_values_text(std::array{found.back()}));
  }
  if (lossy_ > 0) notes.push_back(fmt::format("The noise in {} JPEG masks was removed by a threshold of 128.", lossy_));
  for (RawSplit* split : source.splits())
    if (split->annotations.masks) split->annotations.mask_values = values;
}

std::vector<uint8_t> resize_mask(std::span<const uint8_t> mask, int64_t width, int64_t to_height, int64_t to_width,
                                 std::optional<Resize> mode) {
  const int64_t height = std::ssize(mask) / width;
  if (height == to_height && width == to_width) return {mask.begin(), mask.end()};
  std::vector<uint8_t> resized(to_height * to_width), best(resized.size());
  std::map<uint8_t, int64_t> peaks;  // by class, the pixel that it covers most
  const std::array<int64_t, 256> areas = mask_areas(mask);
  for (int value = 0; value < 256; ++value) {
    if (areas[value] == 0) continue;
    Image indicator{height, width, 1};
    for (const uint8_t own : mask) indicator.pixels.push_back(own == value ? 255 : 0);
    const std::vector<uint8_t> covered = resize(indicator, to_height, to_width, mode).pixels;
    for (size_t p = 0; p < covered.size(); ++p)
      if (covered[p] > best[p]) best[p] = covered[p], resized[p] = static_cast<uint8_t>(value);
    if (const auto peak = std::ranges::max_element(covered); value > 0 && *peak > 0)
      peaks[static_cast<uint8_t>(value)] = peak - covered.begin();
  }
  const std::array<int64_t, 256> kept = mask_areas(resized);
  for (const auto& [value, pixel] : peaks)
    if (kept[value] == 0) resized[pixel] = value;
  return resized;
}

Annotations resize_masks(Annotations annotations, int64_t height, int64_t width, int64_t to_height, int64_t to_width,
                         std::optional<Resize> mode) {
  if (!annotations.masks) return annotations;
  const std::span<const uint8_t> all = *annotations.masks;
  const int64_t area = height * width, count = std::ssize(all) / area;
  const auto resized = std::make_shared<std::vector<uint8_t>>(count * to_height * to_width);
  ParallelPass("resizing masks", count).run(count, [&](int64_t i) {
    std::ranges::copy(resize_mask(all.subspan(i * area, area), width, to_height, to_width, mode),
                      resized->begin() + i * to_height * to_width);
  });
  annotations.masks = resized;
  return annotations;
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

void label_by_foreground(RawSource& source) {
  const std::vector<uint8_t>& values = source.train.annotations.mask_values;
  if (values.empty() || !source.train.labels.empty()) return;
  std::map<RawSplit*, std::vector<std::string>> names;
  std::set<std::string> classes;
  for (RawSplit* split : source.splits())
    for (int64_t i = 0, area = split->height * split->width; split->annotations.masks && i < split->count; ++i) {
      const auto areas = mask_areas(std::span(*split->annotations.masks).subspan(i * area, area));
      uint8_t smallest = 0;
      for (const uint8_t value : values)
        if (value > 0 && areas[value] > 0 && (smallest == 0 || areas[value] < areas[smallest])) smallest = value;
      classes.insert(names[split].emplace_back(smallest == 0        ? "background"
                                               : values.size() == 2 ? "foreground"
                                                                    : fmt::format("foreground {}", smallest)));
    }
  for (auto& [split, own] : names) {
    split->labels.clear();
    split->class_names.assign(classes.begin(), classes.end());
    for (const std::string& name : own)
      split->labels.push_back(static_cast<int32_t>(std::distance(classes.begin(), classes.find(name))));
  }
  std::vector<std::string>& notes = source.train.notes;
  notes.push_back(values.size() > 2 ? "An image's class is the smallest structure in its mask."
                                    : "An image's class says whether its mask has any foreground.");
}

Dataset with_mask_channels(const Dataset& data, const std::vector<uint8_t>& mask_values) {
  const Annotations& annotations = data.annotations();
  if (!annotations.masks || mask_values.empty()) return data;
  const int64_t height = data.height(), width = data.width(), size = data.values_per_item();
  const int64_t channels = AnnotationInfo{.mask_values = mask_values}.mask_channels();
  DatasetContents contents = data.contents();
  contents.channels += channels;
  contents.annotations.masks = nullptr;
  contents.annotations.mask_values.clear();
  contents.checksum = data.checksum();
  const auto extend = [&]<class T>(const T*& samples, T outside, T inside) {
    const auto all = std::make_shared<std::vector<T>>();
    all->reserve(data.count() * contents.channels * height * width);
    for (int64_t i = 0; i < data.count(); ++i) {
      all->insert(all->end(), samples + i * size, samples + (i + 1) * size);
      for (int64_t c = 0; c < channels; ++c)
        for (const uint8_t value : std::span(*annotations.masks).subspan(i * height * width, height * width))
          all->push_back((channels == 1 ? value > 0 : value == mask_values[1 + c]) ? inside : outside);
    }
    samples = all->data();
    contents.storage = all;
  };
  data.is_float() ? extend(contents.floats, -1.f, 1.f) : extend(contents.images, uint8_t{0}, uint8_t{255});
  return Dataset(std::move(contents));
}

std::vector<uint8_t> overlay_masks(std::span<const uint8_t> images, int64_t height, int64_t width, int64_t channels,
                                   const Annotations& annotations) {
  constexpr uint8_t kColors[][3] = {{255, 0, 0},   {0, 255, 255}, {255, 255, 0},
                                    {255, 0, 255}, {0, 255, 0},   {64, 128, 255}};
  const std::vector<uint8_t>& masks = *annotations.masks;
  std::vector<uint8_t> pixels;
  for (int64_t i = 0; i < std::ssize(masks); ++i) {
    const int64_t x = i % width, y = i / width % height;
    const auto differs = [&](bool exists, int64_t offset) { return !exists || masks[i + offset] != masks[i]; };
    const bool is_outline = masks[i] > 0 && (differs(x > 0, -1) || differs(x + 1 < width, 1) ||
                                             differs(y > 0, -width) || differs(y + 1 < height, width));
    const size_t index = std::ranges::find(annotations.mask_values, masks[i]) - annotations.mask_values.begin();
    for (int64_t c = 0; c < 3; ++c)
      pixels.push_back(is_outline ? kColors[(index - 1) % std::size(kColors)][c]
                                  : images[i * channels + (channels == 3 ? c : 0)]);
  }
  return pixels;
}

Dataset overlay_masks(const Dataset& data) {
  const int64_t area = data.height() * data.width(), channels = data.channels();
  return in_memory(RawSplit{.name = data.name(),
                            .count = data.count(),
                            .channels = 3,
                            .height = data.height(),
                            .width = data.width(),
                            .labels = data.labels(),
                            .class_names = data.class_names(),
                            .image = [&](int64_t index, uint8_t* planes) {
                              const auto mask = data.annotations().masks->begin() + index * area;
                              std::vector<uint8_t> image(channels * area);
                              for (int64_t i = 0; i < channels * area; ++i)
                                image[i % area * channels + i / area] = data.images()[index * channels * area + i];
                              image = overlay_masks(image, data.height(), data.width(), channels,
                                                    {std::make_shared<std::vector<uint8_t>>(mask, mask + area),
                                                     data.annotations().mask_values});
                              for (int64_t i = 0; i < 3 * area; ++i) planes[i] = image[i % area * 3 + i / area];
                            }});
}

}  // namespace agon
