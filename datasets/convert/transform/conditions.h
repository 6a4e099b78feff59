// Paired images: each sample has a second image, its condition, such as a sketch or a smaller copy.
#pragma once

#include "datasets/raw_split.h"

namespace agon {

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
