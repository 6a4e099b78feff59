#pragma once

#include <filesystem>

namespace agon {

/// Returns true if there is an image file at any depth below `folder`. Throws Error(kData) if it cannot be read.
bool has_images(const std::filesystem::path& folder);

/// Returns true if `path` is a folder or an archive with a file that the PathPattern `pattern` matches.
bool matches_images(const std::filesystem::path& path, const std::string& pattern);

}  // namespace agon
