// Image files that have their segmentation masks, their conditions or further contrasts in other files.
#pragma once

#include "datasets/convert/list/image_list.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"

namespace agon {

/// Works like read_image_files() for images that come with masks, conditions or contrasts. Contrasts are further scans
/// of the same subject, such as MRI sequences, in separate files or in one 4D volume; each becomes a channel with its
/// own window. Conditions keep their scale relative to the images. Throws Error(kData) if an image's files do not fit.
RawSource read_paired_files(ImageFiles files, const ReadOptions& options);

}  // namespace agon
