// Segmentation masks in COCO's JSON format (Lin et al. 2014): polygons, and run lengths as lists or as text.
#pragma once

#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Records the COCO file at `path` as the mask of each image in `index` that it lists. Those of these images that have
/// no split get `split`. Returns false if the file lists none of the images, has only bounding boxes, or is not valid.
bool pair_coco_masks(Index& index, const std::string& path, const std::string& split);

/// Gives each entry whose mask is a .json file a mask that `files.read` draws, with the pixels of pycocotools'
/// annToMask(). A pixel's value is the category's ID, and later annotations cover earlier ones. If the files' IDs
/// conflict or are not from 1 to 254, categories are numbered by name. Those that options.mask_classes leaves out
/// become background. Throws Error(kData) if a file is malformed or does not list its image.
void draw_coco_masks(ImageFiles& files, const DecodeOptions& options);

}  // namespace agon
