#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "datasets/formats/image_files.h"

namespace agon {

/// Returns the PNG and JPEG files directly in `folder`, sorted, without hidden files.
std::vector<std::filesystem::path> images_in(const std::filesystem::path& folder);

/// Memory-maps a file, for ImageFiles::read.
FileBytes map_file(const std::string& path);

}  // namespace agon
