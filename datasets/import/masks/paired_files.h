// Image files that have their segmentation masks, their conditions or further contrasts in other files.
#pragma once

#include "datasets/standard/index.h"

namespace agon {

/// Works like read_image_files() for entries with masks, conditions or contrasts. Contrasts, also those in a 4D volume,
/// become channels with a window each. Conditions keep their scale relative to the images. Throws Error(kData) if the
/// files of an entry differ in their aspect ratio.
RawSource read_paired_files(ImageFiles files, const ReadOptions& options);

}  // namespace agon
