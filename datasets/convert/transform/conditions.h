// Paired images: each sample has a second image, its condition, such as a sketch or a smaller copy.
#pragma once

#include "datasets/convert/reader.h"

namespace agon {

/// Holds the height and width of an image in pixels.
struct ImageSize {
  int64_t height = 0;
  int64_t width = 0;
};

/// Returns true if two images have the same aspect ratio, apart from rounding.
bool have_same_aspect_ratio(ImageSize one, ImageSize other);

/// Returns the options for reading conditions of the size `condition`, whose images are resized from `image` to
/// `resized`. The conditions are resized by the same factor, so that each pair keeps its relative scale.
ReadOptions options_for_conditions(ReadOptions options, ImageSize image, ImageSize condition, ImageSize resized);

/// Returns the ReadOptions::crop_step with which a random patch of an image covers the same region as the patch of its
/// condition. Throws Error(kData), naming `source`, if `options` ask for random patches and neither size is a whole
/// multiple of the other.
int64_t crop_step_of(ImageSize image, ImageSize condition, const ReadOptions& options, const std::string& source);

/// Converts side-by-side pairs [C, H, 2 W], as pix2pix stores them, to [2 C, H, W]. The left half becomes the last C
/// channels if `left_is_last`, and otherwise the right half does. Throws Error(kData) if the width is odd, or if the
/// split has masks or conditions.
RawSplit with_halves_stacked(RawSplit split, bool left_is_last);
/// Makes the second half of the channels of each image its condition.
RawSplit with_last_channels_as_conditions(RawSplit split);

/// Makes the conditions the last `channels` channels of their images, as a run with gan.condition_channels takes them,
/// after resizing them to the images' size. Throws Error(kUsage) if they have another number of channels.
RawSplit with_conditions_stacked(RawSplit split, int64_t channels);

}  // namespace agon
