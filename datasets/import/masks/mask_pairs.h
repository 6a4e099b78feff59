// Image files that have their segmentation masks, and perhaps further contrasts, in other files.
#pragma once

#include "datasets/standard/mask_names.h"

namespace agon {

/// Describes what the path of a file alone says about its part in a pair.
struct MaskRole {
  std::string key;  ///< is equal for an image and its mask
  bool is_mask;
  bool is_ignored;  ///< the file matches neither pattern of ReadOptions::masks
};

/// Returns the role of the file at `path`, by the patterns in options.masks, or else by the words in it.
MaskRole mask_role(const std::string& path, const ReadOptions& options);

/// Moves the masks among the images of `listing` to ListedImage::mask, and further contrasts to ListedImage::contrasts.
/// Files belong together if their paths are equal without_role(): images/1.png and masks/1.png, or 1.png and
/// 1_mask.png. Contrasts have one more word: 1_0000.nii.gz and 1_0001.nii.gz, or 1_flair.nii and 1_t2.nii. Other
/// paths need patterns in options.masks. Changes nothing if the paths show no masks. Throws Error(kData) if an image or
/// a mask is alone, unless options.skip_bad.
void pair_masks(FileTree& tree, const ReadOptions& options, Listing& listing);

/// Logs a warning if, in a sample of `files`, many have only a few values, as masks do, and many others are images.
void warn_about_unpaired_masks(const ImageFiles& files, const ReadOptions& options);

/// Works like read_image_files() for entries with masks. Contrasts, also those in a 4D volume, become channels with a
/// window each. Throws Error(kData) if an image and its mask differ in size.
RawSource read_mask_pairs(ImageFiles files, const ReadOptions& options);

}  // namespace agon
