// Keeps a download from pulling in other files of this machine by symbolic links.
#pragma once

#include "datasets/formats/reader.h"

namespace agon {

/// Returns true if `path` exists, and lies outside `folder` once all links are resolved.
bool leaves_folder(const std::filesystem::path& path, const std::filesystem::path& folder);

/// Throws Error(kData) if `path` leaves `folder`, unless options.follow_links is set.
void check_link(const std::filesystem::path& path, const std::filesystem::path& folder, const ReadOptions& options);
/// Applies check_link() to all that is below `folder` and not hidden. Does nothing for a file.
void check_links_below(const std::filesystem::path& folder, const ReadOptions& options);
/// Applies check_link() to a file that is read because it lies beside the file `named`, or beside that link's target.
void check_sibling_link(const std::filesystem::path& sibling, const std::filesystem::path& named,
                        const ReadOptions& options);

}  // namespace agon
