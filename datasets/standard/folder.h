#pragma once

#include <filesystem>

namespace agon {

/// Returns true if there is an image file at any depth below `folder`. Throws Error(kData) if it cannot be read.
bool has_images(const std::filesystem::path& folder);

}  // namespace agon
