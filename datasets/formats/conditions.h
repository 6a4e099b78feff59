// Paired images: each sample has a second image, its condition, such as a sketch or a smaller copy.
#pragma once

#include "datasets/formats/reader.h"

namespace agon {

/// Holds the height and width of an image in pixels.
struct ImageSize {
  int64_t height = 0;
  int64_t width = 0;
};

/// Returns true if two images have the same aspect ratio, apart from rounding.
bool have_same_aspect_ratio(ImageSize one, ImageSize other);

/// Returns the `options` with which conditions keep their scale when their images go from `image` to `resized`.
ReadOptions options_for_conditions(ReadOptions options, ImageSize image, ImageSize condition, ImageSize resized);

/// Returns ReadOptions::crop_step of images, with which their patches show the same as those of their conditions.
/// Throws Error(kData), naming `source`, if `options` ask for patches and neither size is a multiple of the other.
int64_t crop_step_of(ImageSize image, ImageSize condition, const ReadOptions& options, const std::string& source);

/// Makes one half of each image the last channels of the other half, as pix2pix stores its pairs side by side.
RawSplit with_halves_stacked(RawSplit split, bool left_is_last);
/// Makes the second half of the channels of each image its condition.
RawSplit with_last_channels_as_conditions(RawSplit split);

/// Makes the conditions the last `channels` channels of their images, as a run with gan.condition_channels takes them,
/// after resizing them to the images' size. Throws Error(kUsage) if they have another number of channels.
RawSplit with_conditions_stacked(RawSplit split, int64_t channels);

}  // namespace agon
