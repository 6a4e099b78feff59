// Segmentation masks: reading their classes, resizing them, and turning them into channels and overlays.
#pragma once

#include <mutex>
#include <set>

#include "datasets/formats/reader.h"

namespace agon {

/// Returns the number that stands for a color in a mask: its level if it is a gray, and else a number above 2^24.
constexpr int32_t mask_color(int red, int green, int blue) {
  return red == green && red == blue ? red : 1 << 24 | red << 16 | green << 8 | blue;
}

/// Returns true if `mask_values` are 0 and 1, or 0 and 255, which are two ways to write the same mask.
inline bool is_binary_mask(const std::vector<uint8_t>& mask_values) {
  return mask_values.size() == 2 && (mask_values[1] == 1 || mask_values[1] == 255);
}
/// Returns a mask's `value` as masks with `mask_values` write it; see is_binary_mask().
inline uint8_t respell_mask_value(uint8_t value, const std::vector<uint8_t>& mask_values) {
  return mask_values.size() == 2 && (value == 1 || value == 255) ? mask_values[1] : value;
}

/// Turns the values of a source's masks into classes, as `options` say. Refuses values that could mean several things.
class MaskDecoder {
 public:
  /// Keeps a reference to `options`, which must outlive it.
  explicit MaskDecoder(const ReadOptions& options) : options_(options) {}

  /// Returns the classes of one mask, whose `values` [height, width] are numbers or mask_color()s. `is_lossy` says that
  /// they may have the noise of JPEG. Thread-safe. Throws Error(kData), naming `where`.
  std::vector<uint8_t> decode(std::span<const double> values, int64_t width, bool is_lossy, const std::string& where);
  /// Sets the mask_values of the splits that have masks, and adds notes. Throws Error(kData) if they are ambiguous.
  void finish(RawSource& source) const;

 private:
  const ReadOptions& options_;
  std::mutex mutex_;
  std::set<int32_t> values_;  // of all masks so far
  int64_t lossy_ = 0;         // number of masks
};

/// Resizes a mask [height, width] as resize() does its image. A pixel gets the class that covers most of it,
/// but a class that would vanish keeps the pixel that it covers most.
std::vector<uint8_t> resize_mask(std::span<const uint8_t> mask, int64_t width, int64_t to_height, int64_t to_width,
                                 std::optional<Resize> mode);
/// Applies resize_mask() to all masks of `annotations`, if there are any.
Annotations resize_masks(Annotations annotations, int64_t height, int64_t width, int64_t to_height, int64_t to_width,
                         std::optional<Resize> mode);

/// Makes the last channel of each image its mask. Throws Error(kData) if that is no mask.
void split_off_masks(RawSource& source, const ReadOptions& options);

/// Gives unlabeled images with masks a class: "background", or else the smallest structure in the mask. A generator
/// that takes this class cannot drop rare foreground, and can be asked for it.
void label_by_foreground(RawSource& source);

/// Returns true for the names of the classes that label_by_foreground() gives.
inline bool is_foreground_class(const std::string& name) {
  return name == "background" || name.starts_with("foreground");
}

/// Returns `data` with AnnotationInfo::mask_channels() more channels, as the networks get them: each is white where
/// the mask has one of `mask_values` after the first, and black elsewhere. Returns data without masks unchanged.
Dataset with_mask_channels(const Dataset& data, const std::vector<uint8_t>& mask_values);

/// Returns RGB images [count, height, width, 3] with the outline of each class of their masks in its own color.
///   images [count, height, width, channels]; unless they have 3 channels, the first is shown
std::vector<uint8_t> overlay_masks(std::span<const uint8_t> images, int64_t height, int64_t width, int64_t channels,
                                   const Annotations& annotations);
/// Applies overlay_masks() to a dataset of 8-bit images.
Dataset overlay_masks(const Dataset& data);

}  // namespace agon
