// Image files that have their segmentation masks, and perhaps further contrasts, in other files.
#pragma once

#include "datasets/standard/index.h"

namespace agon {

/// Moves the masks among the rows of `index`, which have these `keys`, to IndexRow::mask, and further contrasts to
/// IndexRow::contrasts. Contrasts have one more word: 1_0000.nii.gz and 1_0001.nii.gz, or 1_flair.nii and 1_t2.nii. An
/// image with several masks gets none. Returns false if no mask has an image.
bool pair_masks(Index& index, const std::vector<PairKey>& keys, const ReadOptions& options);

/// Works like read_image_files() for entries with masks or contrasts. Contrasts, also those in a 4D volume, become
/// channels with a window each. Throws Error(kData) if an image and its mask differ in size.
RawSource read_mask_pairs(ImageFiles files, const ReadOptions& options);

}  // namespace agon
