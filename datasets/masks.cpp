#include "datasets/masks.h"

#include <algorithm>
#include <array>
#include <map>
#include <numeric>
#include <set>

#include "datasets/image/image.h"
#include "datasets/parallel.h"
#include "datasets/raw_split.h"
#include "kernels/error.h"

namespace agon {

std::array<int64_t, 256> mask_areas(std::span<const uint8_t> mask) {
  std::array<int64_t, 256> areas{};
  // Count runs of equal values. Counting pixel by pixel is slower, because each increment waits for the previous one.
  for (auto run = mask.begin(); run != mask.end();) {
    const auto end = std::find_if(run, mask.end(), [value = *run](uint8_t other) { return other != value; });
    areas[*run] += end - run;
    run = end;
  }
  return areas;
}

namespace {

/// Holds how much of each pixel of a resized mask one class covers.
struct ClassCoverage {
  uint8_t value;
  std::vector<uint8_t> covered;  ///< [to_height, to_width], from 0 to 255
};

/// Returns the values in `mask`, ordered by area, and then by their first pixel. The values themselves must not decide,
/// because a MaskDecoder assigns them in an order that depends on its threads.
std::vector<uint8_t> mask_values_by_area(std::span<const uint8_t> mask) {
  const std::array<int64_t, 256> areas = mask_areas(mask);
  std::vector<uint8_t> values;
  for (int value = 0; value < 256; ++value)
    if (areas[value] > 0) values.push_back(static_cast<uint8_t>(value));
  std::ranges::sort(values, [&](uint8_t a, uint8_t b) {
    if (areas[a] != areas[b]) return areas[a] > areas[b];
    return std::ranges::find(mask, a) < std::ranges::find(mask, b);
  });
  return values;
}

/// Gives a class the pixels of `resized` that it covers most, if it has kept less than 90% of its expected area.
/// Otherwise thin or small structures would vanish.
void restore_lost_area(const ClassCoverage& coverage, std::vector<uint8_t>& resized) {
  const std::vector<uint8_t>& covered = coverage.covered;
  const int64_t expected =
      std::max<int64_t>(1, (std::accumulate(covered.begin(), covered.end(), int64_t{0}) + 127) / 255);
  const int64_t kept = std::ranges::count(resized, coverage.value);
  if (10 * kept >= 9 * expected) return;
  std::vector<uint32_t> lost;
  for (uint32_t p = 0; p < covered.size(); ++p)
    if (covered[p] > 0 && resized[p] != coverage.value) lost.push_back(p);
  // Multiplicative hashing spreads ties over the image.
  std::ranges::sort(lost, {}, [&](uint32_t p) { return std::pair(-covered[p], p * 2654435769u); });
  for (const uint32_t p : std::span(lost).first(std::min<size_t>(lost.size(), expected - kept)))
    resized[p] = coverage.value;
}

}  // namespace

std::vector<uint8_t> resize_mask(std::span<const uint8_t> mask, int64_t width, int64_t to_height, int64_t to_width,
                                 std::optional<Resize> mode) {
  const int64_t height = std::ssize(mask) / width;
  if (height == to_height && width == to_width) return {mask.begin(), mask.end()};

  // Resize an indicator image of each class, and give each pixel the class that covers most of it.
  std::vector<ClassCoverage> classes;
  std::vector<uint8_t> resized(to_height * to_width);
  std::vector<uint8_t> best_coverage(resized.size());
  Image indicator{height, width, 1, std::vector<uint8_t>(mask.size())};
  for (const uint8_t value : mask_values_by_area(mask)) {
    for (size_t p = 0; p < mask.size(); ++p) indicator.pixels[p] = mask[p] == value ? 255 : 0;
    std::vector<uint8_t> covered = resize(indicator, to_height, to_width, mode).pixels;
    for (size_t p = 0; p < covered.size(); ++p)
      if (covered[p] > best_coverage[p]) {
        best_coverage[p] = covered[p];
        resized[p] = value;
      }
    classes.push_back({value, std::move(covered)});
  }
  for (const ClassCoverage& coverage : classes) restore_lost_area(coverage, resized);
  return resized;
}

Annotations resize_masks(Annotations annotations, int64_t height, int64_t width, int64_t to_height, int64_t to_width,
                         std::optional<Resize> mode) {
  if (!annotations.masks) return annotations;
  const std::span<const uint8_t> masks = *annotations.masks;
  const int64_t area = height * width, count = std::ssize(masks) / area;
  const auto resized = std::make_shared<SampleBuffer>(count * to_height * to_width);
  ParallelPass("resizing masks", count).run(count, [&](int64_t i) {
    std::ranges::copy(resize_mask(masks.subspan(i * area, area), width, to_height, to_width, mode),
                      resized->begin() + i * to_height * to_width);
  });
  annotations.masks = resized;
  return annotations;
}

std::string foreground_class(std::span<const uint8_t> mask, const std::vector<uint8_t>& mask_values) {
  const auto areas = mask_areas(mask);
  uint8_t smallest = 0;
  for (const uint8_t value : mask_values)
    if (value > 0 && areas[value] > 0 && (smallest == 0 || areas[value] < areas[smallest])) smallest = value;
  if (smallest == 0) return "background";
  return mask_values.size() == 2 ? "foreground" : fmt::format("foreground {}", smallest);
}

namespace {

/// Holds the values that a mask channel has outside its class, at ignored pixels, and inside its class.
template <class T>
struct MaskChannelLevels {
  T outside;
  T ignored;
  T inside;
};

/// Returns a table for each mask channel, which gives its level for each value of a mask.
template <class T>
std::vector<std::array<T, 256>> mask_channel_tables(const Annotations& annotations,
                                                    const std::vector<uint8_t>& mask_values,
                                                    MaskChannelLevels<T> levels) {
  const int64_t channels = AnnotationInfo{.mask_values = mask_values}.mask_channels();
  std::vector<std::array<T, 256>> tables(channels);
  for (int64_t c = 0; c < channels; ++c)
    for (int value = 0; value < 256; ++value) {
      const bool is_inside = channels == 1 ? value > 0 : value == mask_values[1 + c];
      const T level = is_inside ? levels.inside : levels.outside;
      tables[c][value] = annotations.ignores(static_cast<uint8_t>(value)) ? levels.ignored : level;
    }
  return tables;
}

}  // namespace

Dataset with_mask_channels(const Dataset& data, const std::vector<uint8_t>& mask_values, bool only_masks) {
  const Annotations& annotations = data.annotations();
  if (!annotations.masks || mask_values.empty()) return data;
  const int64_t area = data.height() * data.width();
  const int64_t image_values = only_masks ? 0 : data.values_per_item();
  const int64_t channels = AnnotationInfo{.mask_values = mask_values}.mask_channels();
  DatasetContents contents = data.contents();
  contents.channels = image_values / area + channels;
  contents.annotations.masks = nullptr;
  contents.annotations.mask_values.clear();
  contents.checksum = data.checksum();
  // Copies each image, followed by its mask channels, into a new buffer, and points `samples` to that buffer.
  const auto append_mask_channels = [&]<class T>(const T*& samples, MaskChannelLevels<T> levels) {
    const auto buffer = std::make_shared<SampleBuffer>(data.count() * contents.channels * area * sizeof(T));
    const std::vector<std::array<T, 256>> tables = mask_channel_tables(annotations, mask_values, levels);
    T* to = buffer->as<T>();
    for (int64_t i = 0; i < data.count(); ++i) {
      to = std::copy_n(samples + i * image_values, image_values, to);
      for (const std::array<T, 256>& table : tables)
        for (const uint8_t value : std::span(*annotations.masks).subspan(i * area, area)) *to++ = table[value];
    }
    samples = buffer->as<T>();
    contents.storage = buffer;
  };
  if (data.is_float())
    append_mask_channels(contents.floats, MaskChannelLevels<float>{.outside = -1.f, .ignored = 0.f, .inside = 1.f});
  else
    append_mask_channels(contents.images, MaskChannelLevels<uint8_t>{.outside = 0, .ignored = 127, .inside = 255});
  return Dataset(std::move(contents));
}

std::vector<uint8_t> overlay_masks(std::span<const uint8_t> images, int64_t height, int64_t width, int64_t channels,
                                   const Annotations& annotations) {
  constexpr uint8_t kColors[][3] = {{255, 0, 0},   {0, 255, 255}, {255, 255, 0},
                                    {255, 0, 255}, {0, 255, 0},   {64, 128, 255}};
  const SampleBuffer& masks = *annotations.masks;
  std::vector<uint8_t> pixels;
  for (int64_t i = 0; i < std::ssize(masks); ++i) {
    const int64_t x = i % width, y = i / width % height;
    // A foreground pixel is on the outline if one of its four neighbors has another value, or lies outside the image.
    const auto differs = [&](bool exists, int64_t offset) { return !exists || masks[i + offset] != masks[i]; };
    const bool is_outline =
        masks[i] > 0 && !annotations.ignores(masks[i]) &&
        (differs(x > 0, -1) || differs(x + 1 < width, 1) || differs(y > 0, -width) || differs(y + 1 < height, width));
    const size_t index = std::ranges::find(annotations.mask_values, masks[i]) - annotations.mask_values.begin();
    for (int64_t c = 0; c < 3; ++c)
      pixels.push_back(is_outline ? kColors[(index - 1) % std::size(kColors)][c]
                                  : images[i * channels + (channels == 3 ? c : 0)]);
  }
  return pixels;
}

Dataset overlay_masks(const Dataset& data) {
  const int64_t area = data.height() * data.width(), channels = data.channels();
  const auto draw_outlines = [&](int64_t index, uint8_t* planes) {
    const auto mask = data.annotations().masks->begin() + index * area;
    const Annotations one_mask{.masks = std::make_shared<SampleBuffer>(std::span(mask, area)),
                               .mask_values = data.annotations().mask_values};
    // Transpose from [C, H, W] to [H, W, C], draw the outlines, and transpose back.
    std::vector<uint8_t> image(channels * area);
    for (int64_t i = 0; i < channels * area; ++i)
      image[i % area * channels + i / area] = data.images()[index * channels * area + i];
    const std::vector<uint8_t> rgb = overlay_masks(image, data.height(), data.width(), channels, one_mask);
    for (int64_t i = 0; i < 3 * area; ++i) planes[i] = rgb[i % area * 3 + i / area];
  };
  return in_memory(RawSplit{.name = data.name(),
                            .count = data.count(),
                            .channels = 3,
                            .height = data.height(),
                            .width = data.width(),
                            .labels = data.labels(),
                            .class_names = data.class_names(),
                            .image = draw_outlines});
}

}  // namespace agon
