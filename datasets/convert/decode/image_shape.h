// Chooses the channels and the size of a dataset of image files.
#pragma once

#include "datasets/convert/decode/image_set.h"

namespace agon {

/// Sets the number of channels: --channels if given, else 3 if the files are really in color, and else 1.
void choose_channels(ImageSet& set);

/// Sets the height and width of the dataset's images: --size if given, else the size that all files share. Files of
/// mixed sizes get a default size, or that of the majority if it is small.
void choose_size(ImageSet& set);

}  // namespace agon
