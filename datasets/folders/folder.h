#pragma once

#include <filesystem>

namespace agon {

/// Returns true if `folder` directly contains a file with the suffix of an image.
bool has_images(const std::filesystem::path& folder);

}  // namespace agon
