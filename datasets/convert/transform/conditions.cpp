#include "datasets/convert/transform/conditions.h"

#include <algorithm>
#include <cmath>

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

bool have_same_aspect_ratio(ImageSize one, ImageSize other) {
  const int64_t rounding = std::max(one.height + one.width, other.height + other.width);
  return std::abs(one.height * other.width - one.width * other.height) <= rounding + one.height * other.width / 50;
}

ReadOptions options_for_conditions(ReadOptions options, ImageSize image, ImageSize condition, ImageSize resized) {
  const auto scaled = [](int64_t side, int64_t numerator, int64_t denominator) {
    return std::max<int64_t>(1, std::llround(static_cast<double>(side * numerator) / denominator));
  };
  // Conditions are scaled by the same factor as their images, and their patches must begin at corresponding pixels.
  options.crop_step = std::max<int64_t>(1, condition.height / image.height);
  options.size = scaled(resized.height, condition.height, image.height);
  options.width = scaled(resized.width, condition.width, image.width);
  if (options.resize == Resize::kRandomCrop && image.height > condition.height) {
    const int64_t scale = image.height / condition.height;
    options.size = resized.height / scale;
    options.width = resized.width / scale;
  }
  options.channels = 0;
  return options;
}

int64_t crop_step_of(ImageSize image, ImageSize condition, const ReadOptions& options, const std::string& source) {
  if (options.resize != Resize::kRandomCrop) return 1;
  const bool is_larger = image.height > condition.height;
  const ImageSize large = is_larger ? image : condition;
  const ImageSize small = is_larger ? condition : image;
  const int64_t scale = large.height / small.height;
  const int64_t step = is_larger ? scale : 1;  // A patch must begin at a whole pixel of the smaller image.
  const bool is_whole_multiple = large.height / scale == small.height && large.width / scale == small.width;
  if (!is_whole_multiple || options.size % step != 0 || options.width % step != 0)
    fail(ErrorCode::kData,
         "--resize random-crop expects one image of a pair to be a whole number of times as large as the other, and a "
         "--size that this number divides; found {} x {} and {} x {} pixels in {}",
         image.height, image.width, condition.height, condition.width, source);
  return step;
}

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
