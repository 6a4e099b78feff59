#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "datasets/formats/reader.h"

namespace agon {

/// Returns the PNG and JPEG files directly in `folder`, sorted, without hidden files.
std::vector<std::filesystem::path> images_in(const std::filesystem::path& folder);

/// Creates a split from image files, reading only their headers. If `size` is 0, all images must have the same size;
/// otherwise they are center-cropped and resized to size x size. The split is gray if all files are, else RGB. Throws
/// Error(kData), naming the file, if one is corrupt or has a different size.
RawSplit split_of_images(const std::string& name, std::vector<std::filesystem::path> files, std::vector<int32_t> labels,
                         std::vector<std::string> class_names, int64_t size);

}  // namespace agon
