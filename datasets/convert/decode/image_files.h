// Turns a list of image files into a dataset. Headers are read first, and pixels are decoded on demand. Files are
// decoded ahead only to find all bad ones, to choose the held-out ones or a window, or to look for transparency.
#pragma once

#include "datasets/convert/list/image_list.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"

namespace agon {

/// Creates the splits of a dataset from its image files, with one image per frame. Images get the size and the channels
/// of `shape` while they are decoded. Throws Error(kData), with an example of each kind of bad file, unless
/// options.skip_bad is set.
RawSource read_image_files(ImageFiles files, const TransformOptions& shape, const DecodeOptions& options = {});

}  // namespace agon
