#include "datasets/convert/transform/conditions.h"

#include <algorithm>
#include <cmath>

#include "datasets/image/image.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns a split with only the channels [first, first + count) of `split`, and no labels or annotations.
RawSplit channels_of(const RawSplit& split, int64_t first, int64_t count) {
  RawSplit part{
      .name = split.name, .count = split.count, .channels = count, .height = split.height, .width = split.width};
  part.image = [whole = split.image, bytes = split.image_bytes(), area = split.height * split.width, first, count](
                   int64_t index, uint8_t* pixels) {
    std::vector<uint8_t> image(bytes);
    whole(index, image.data());
    std::copy_n(image.begin() + first * area, count * area, pixels);
  };
  return part;
}

}  // namespace

RawSplit with_halves_stacked(RawSplit split, bool left_is_last) {
  if (split.annotations.masks || split.conditions || split.width % 2 != 0)
    fail(ErrorCode::kData, "expected images of an even width without masks or conditions in {} for --paired; remove it",
         split.name);
  const int64_t half = split.width / 2, rows = split.channels * split.height;
  split.image = [=, original = std::move(split.image)](int64_t index, uint8_t* planes) {
    std::vector<uint8_t> image(2 * rows * half);
    original(index, image.data());
    // Copy all rows of the half that is the image, and then all rows of the half that is the condition.
    for (const bool right : {left_is_last, !left_is_last})
      for (int64_t row = 0; row < rows; ++row) planes = std::copy_n(&image[(2 * row + right) * half], half, planes);
  };
  split.width = half;
  split.channels *= 2;
  split.findings.push_back({Finding::kLayout, fmt::format("The {} half of each file is the condition of the other.",
                                                          left_is_last ? "left" : "right")});
  return split;
}

RawSplit with_last_channels_as_conditions(RawSplit split) {
  const int64_t half = split.channels / 2;
  split.conditions = std::make_shared<RawSplit>(channels_of(split, half, half));
  split.image = channels_of(split, 0, half).image;
  split.channels = half;
  return split;
}

RawSplit with_conditions_stacked(RawSplit split, int64_t channels) {
  const std::shared_ptr<const RawSplit> conditions = std::exchange(split.conditions, nullptr);
  if (conditions->channels != channels)
    fail(ErrorCode::kUsage,
         "gan.condition_channels is {0}, but the conditions in {1} have {2}; pass --set gan.condition_channels={2}",
         channels, split.name, conditions->channels);
  if (conditions->height != split.height || conditions->width != split.width)
    split.findings.push_back(
        {Finding::kPixels, fmt::format("The conditions were resized from {} x {} pixels to the size of their images.",
                                       conditions->height, conditions->width)});
  split.image = [conditions, original = split.image, bytes = split.image_bytes(), height = split.height,
                 width = split.width](int64_t index, uint8_t* pixels) {
    original(index, pixels);
    pixels += bytes;
    std::vector<uint8_t> planes(conditions->image_bytes());
    conditions->image(index, planes.data());
    const int64_t area = conditions->height * conditions->width;
    for (auto first = planes.begin(); first != planes.end(); first += area) {
      const Image plane{conditions->height, conditions->width, 1, {first, first + area}};
      pixels = std::ranges::copy(resize(plane, height, width, Resize::kStretch).pixels, pixels).out;
    }
  };
  split.channels += channels;
  split.pixel_info.bands = split.channels;
  return split;
}

}  // namespace agon
