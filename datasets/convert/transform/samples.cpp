#include "datasets/convert/transform/samples.h"

#include <algorithm>
#include <memory>
#include <span>
#include <utility>

#include "datasets/convert/decode/geometry.h"
#include "datasets/convert/transform/conditions.h"
#include "datasets/image/image.h"
#include "datasets/masks.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Returns `split` with each sample `times` times in a row. The copies of a sample are in one group.
RawSplit repeated(RawSplit split, int64_t times) {
  if (split.count * times > INT32_MAX)
    fail(ErrorCode::kData, "expected at most {} images, but flips and crops make {} of {}; lower --crops", INT32_MAX,
         split.count * times, split.name);
  std::vector<int32_t> indices;
  for (int32_t i = 0; i < split.count; ++i) indices.insert(indices.end(), times, i);
  RawSplit copies = subset(split, indices);
  if (times > 1 && copies.annotations.groups.empty()) {
    copies.annotations.groups = indices;
    copies.annotations.groups_are_guessed = true;
  }
  return copies;
}

/// Reverses each row of `width` values of `size` bytes.
void flip_rows(std::span<uint8_t> rows, int64_t width, int64_t size) {
  for (uint8_t* row = rows.data(); row < rows.data() + rows.size(); row += width * size)
    for (int64_t x = 0; x < width / 2; ++x)
      std::swap_ranges(row + x * size, row + (x + 1) * size, row + (width - 1 - x) * size);
}

/// Puts its mirror image after each image, as the option xflip of StyleGAN2-ADA does (Karras et al. 2020).
RawSplit with_flips(const RawSplit& original) {
  if (original.height == 1)
    fail(ErrorCode::kUsage, "--flip applies to images, but {} holds points; remove it", original.name);
  RawSplit split = repeated(original, 2);
  if (original.conditions) split.conditions = std::make_shared<RawSplit>(with_flips(*original.conditions));
  const int64_t area = split.height * split.width;
  // The copies at odd indices are the mirrored ones. Masks are flipped now, and images when they are decoded.
  for (int64_t i = 1; split.annotations.masks && i < split.count; i += 2)
    flip_rows(std::span(*split.annotations.masks).subspan(i * area, area), split.width, 1);
  split.image = [image = original.image, bytes = split.image_bytes(), width = split.width,
                 size = split.is_float() ? 4 : 1](int64_t index, uint8_t* pixels) {
    image(index / 2, pixels);
    if (index % 2 == 1) flip_rows(std::span(pixels, bytes), width, size);
  };
  return split;
}

/// Returns `split` with each image once for each patch that `options` cut from it, and with its masks cropped. The
/// images are not cropped yet, but will match, because a patch's position depends only on its index.
RawSplit repeated_for_patches(RawSplit split, int64_t to_height, int64_t to_width, const TransformOptions& options) {
  const int64_t height = split.height, width = split.width, area = height * width;
  const int64_t crops = options.crops_of(height, width);
  const std::shared_ptr<SampleBuffer> whole_masks = std::exchange(split.annotations.masks, nullptr);
  split = repeated(std::move(split), crops);
  if (!whole_masks) return split;
  split.annotations.masks = std::make_shared<SampleBuffer>();
  for (int64_t i = 0; i < split.count; ++i) {
    const auto mask = whole_masks->begin() + i / crops * area;
    split.annotations.masks->append(
        random_crop({height, width, 1, {mask, mask + area}}, to_height, to_width, i, options.crop_step).pixels);
  }
  return split;
}

/// Makes `split` resize or crop each channel of an image to `to_height` x `to_width` when it is decoded.
void resize_on_decoding(RawSplit& split, int64_t to_height, int64_t to_width, const TransformOptions& options) {
  const int64_t height = split.height, width = split.width, channels = split.channels;
  split.image = [=, mode = options.resize, step = options.crop_step, original = std::move(split.image)](
                    int64_t index, uint8_t* pixels) {
    std::vector<uint8_t> planes(channels * height * width);
    original(index, planes.data());
    for (auto plane = planes.begin(); plane != planes.end(); plane += height * width) {
      const Image whole{height, width, 1, {plane, plane + height * width}};
      const Image fitted = mode == Resize::kRandomCrop ? random_crop(whole, to_height, to_width, index, step)
                                                       : resize(whole, to_height, to_width, mode);
      pixels = std::ranges::copy(fitted.pixels, pixels).out;
    }
  };
  split.height = to_height;
  split.width = to_width;
}

/// Records in `split` what resizing it as `options` say will do to its images.
void note_effects_of_resizing(RawSplit& split, const TransformOptions& options) {
  note_cropping(split.height, split.width, options, split.findings);
  const bool may_have_alpha = split.channels == 4 && split.pixel_info.is_color_or_gray(split.channels);
  if (may_have_alpha && options.resize != Resize::kRandomCrop)
    split.findings.push_back(
        {Finding::kPixels,
         "The four channels were resized separately; if the last is alpha, resize image files instead."});
  const bool changes_aspect_ratio =
      cropped_fraction(split.height, split.width, {.size = options.size, .width = options.width}) > 0;
  if (changes_aspect_ratio) split.pixel_info.resize = options.resize.value_or(Resize::kCrop);
}

/// Resizes or crops the images of a split as `options` say.
RawSplit scaled(RawSplit split, TransformOptions options) {
  const int64_t height = split.height, width = split.width;
  const int64_t to_height = options.size, to_width = options.width > 0 ? options.width : options.size;
  if (options.size == 0 || (height == to_height && width == to_width)) return split;
  // Images and their conditions are resized separately, by the same factor.
  if (const std::shared_ptr<const RawSplit> conditions = std::exchange(split.conditions, nullptr)) {
    const ImageSize condition_size{conditions->height, conditions->width};
    options.crop_step = crop_step_of({height, width}, condition_size, options, split.name);
    split = scaled(std::move(split), options);
    split.conditions = std::make_shared<RawSplit>(
        scaled(*conditions, options_for_conditions(options, {height, width}, condition_size, {to_height, to_width})));
    return split;
  }
  note_effects_of_resizing(split, options);
  if (options.resize == Resize::kRandomCrop)
    split = repeated_for_patches(std::move(split), to_height, to_width, options);
  else
    split.annotations = resize_masks(std::move(split.annotations), height, width, to_height, to_width, options.resize);
  resize_on_decoding(split, to_height, to_width, options);
  return split;
}

/// Converts a split to gray (1 channel) or RGB (3). Returns other numbers of channels unchanged.
RawSplit in_channels(RawSplit split, int64_t channels) {
  const int64_t from = split.channels, pixels = split.height * split.width;
  if (std::min(from, channels) != 1 || std::max(from, channels) != 3) return split;
  split.image = [=, original = std::move(split.image)](int64_t index, uint8_t* planes) {
    std::vector<uint8_t> image(from * pixels);
    original(index, image.data());
    convert_planes(image.data(), from, planes, channels, pixels);
  };
  split.channels = channels;
  split.pixel_info.was_gray |= from == 1;
  return split;
}

}  // namespace

void note_copies(const TransformOptions& options, Findings& findings) {
  if (options.flip) findings.push_back({Finding::kPixels, "Each image is also used flipped from left to right."});
  if (options.resize == Resize::kRandomCrop)
    findings.push_back(
        {Finding::kPixels, fmt::format("{} random patches were cut from each larger image.", options.crops)});
}

void convert_channels_and_size(RawSource& source, const TransformOptions& options) {
  const int64_t most_channels = std::max(source.train.channels, source.test ? source.test->channels : 0);
  for (RawSplit* split : source.splits()) {
    if (split->is_float()) continue;
    *split = in_channels(std::move(*split), options.channels > 0 ? options.channels : most_channels);
    if (options.channels > 0 && split->channels != options.channels)
      fail(ErrorCode::kData, "cannot convert the {} channels of {} to {}; remove --channels", split->channels,
           split->name, options.channels);
    if (options.splits_halves()) *split = with_halves_stacked(std::move(*split), options.paired == "left");
    *split = scaled(std::move(*split), options);
    if (options.splits_halves()) *split = with_last_channels_as_conditions(std::move(*split));
  }
}

void add_flips_and_conditions(RawSource& source, const TransformOptions& options) {
  for (RawSplit* split : source.splits()) {
    if (options.flip) *split = with_flips(*split);
    if (split->conditions && options.condition_channels > 0)
      *split = with_conditions_stacked(std::move(*split), options.condition_channels);
  }
}

}  // namespace agon
