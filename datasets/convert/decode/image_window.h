// Chooses the window of image files of more than 8 bits, and applies it.
#pragma once

#include <cstdint>
#include <vector>

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/decode/image_set.h"
#include "datasets/convert/source.h"

namespace agon {

/// Chooses the window (the range mapped to 0..255) for frames of more than 8 bits: --window if given, else
/// percentiles of the training values. Test images, and images that will be held out, do not influence it.
void choose_window(ImageSet& set, const RawSource& source);

/// Records the window, and findings if the images are not all mapped to pixels in the same way.
void note_windows(ImageSet& set);

/// Records the range of the values to which the common window applies, and warns about files that the window does not
/// suit. Decodes only some files of a large dataset.
void survey_values(ImageSet& set);

/// Maps a frame of more than 8 bits to 0..255 by its window. Padding becomes black, and alpha is not windowed.
std::vector<uint8_t> apply_window(ImageSet& set, const ImageFile& file, const Frame& frame);

}  // namespace agon
