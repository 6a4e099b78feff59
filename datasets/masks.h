// Segmentation masks: resizing them, and turning them into channels and overlays.
#pragma once

#include <array>

#include "datasets/annotations.h"
#include "datasets/dataset.h"
#include "datasets/pixel_info.h"

namespace agon {

/// Encodes an RGB color of a mask as one number: the level (0 to 255) of a gray, and 2^24 + 0xRRGGBB otherwise.
constexpr int32_t mask_color(int red, int green, int blue) {
  return red == green && red == blue ? red : 1 << 24 | red << 16 | green << 8 | blue;
}

/// Returns true if `mask_values` are 0 and 1, or 0 and 255, which are two ways to write the same mask.
inline bool is_binary_mask(const std::vector<uint8_t>& mask_values) {
  return mask_values.size() == 2 && (mask_values[1] == 1 || mask_values[1] == 255);
}
/// Converts the foreground value of a binary mask, 1 or 255, to the one that `mask_values` uses. Returns any other
/// `value` unchanged, and all values unless `mask_values` has exactly two entries.
inline uint8_t respell_mask_value(uint8_t value, const std::vector<uint8_t>& mask_values) {
  return mask_values.size() == 2 && (value == 1 || value == 255) ? mask_values[1] : value;
}

/// Returns the number of pixels of a mask that have each value.
std::array<int64_t, 256> mask_areas(std::span<const uint8_t> mask);

/// Resizes a mask [height, width] with the same geometry as resize(). Each pixel gets the class that covers most of it.
/// A class that would lose over a tenth of its area that way, as thin structures do, takes back the pixels that it
/// covers most.
std::vector<uint8_t> resize_mask(std::span<const uint8_t> mask, int64_t width, int64_t to_height, int64_t to_width,
                                 std::optional<Resize> mode);
/// Applies resize_mask() to all masks of `annotations`, if there are any.
Annotations resize_masks(Annotations annotations, int64_t height, int64_t width, int64_t to_height, int64_t to_width,
                         std::optional<Resize> mode);

/// Returns a class name for a whole image, given its `mask`: "background" if none of the nonzero `mask_values` occurs
/// in it. Otherwise returns "foreground" if there are only two `mask_values`, and else "foreground V", where V is the
/// nonzero value that occurs on the fewest pixels.
std::string foreground_class(std::span<const uint8_t> mask, const std::vector<uint8_t>& mask_values);

/// Returns true for the names of the classes that label_by_foreground() gives.
inline bool is_foreground_class(const std::string& name) {
  return name == "background" || name.starts_with("foreground");
}

/// Returns `data` with AnnotationInfo::mask_channels() more channels, as the networks get them: each is white where
/// the mask has one of `mask_values` after the first, gray where it is ignored, and black elsewhere. With `only_masks`,
/// these are the only channels. Returns data without masks unchanged.
Dataset with_mask_channels(const Dataset& data, const std::vector<uint8_t>& mask_values, bool only_masks = false);

/// Returns RGB images [count, height, width, 3] with the outline of each class of their masks in its own color.
///   images [count, height, width, channels]; unless they have 3 channels, the first is shown
std::vector<uint8_t> overlay_masks(std::span<const uint8_t> images, int64_t height, int64_t width, int64_t channels,
                                   const Annotations& annotations);
/// Applies overlay_masks() to a dataset of 8-bit images.
Dataset overlay_masks(const Dataset& data);

}  // namespace agon
