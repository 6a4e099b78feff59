#pragma once

#include <filesystem>

#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/image_list.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"
#include "datasets/convert/source.h"

namespace agon {

/// Returns true if there is an image file at any depth below `folder`. Throws Error(kData) if it cannot be read.
bool has_images(const std::filesystem::path& folder);

/// Returns true if `path` is a folder or an archive with a file that the PathPattern `pattern` matches.
bool matches_images(const std::filesystem::path& path, const std::string& pattern);

/// Works like list_rows(). If the layout had to be guessed, Index::doubts lists the reasons to distrust it.
Index make_index(FileTree tree, const ReadOptions& options, std::string_view suffix = {});

/// Lists the image files of the table, folder or archive `source`. Throws Error(kData), showing what the folder holds,
/// if its layout is uncertain, and a DoubtError if some files lack their mask or other partner.
ImageFiles list_image_files(const SourceFiles& source, const ReadOptions& options, std::string_view suffix = {});

/// Checks `index` like list_image_files(), and returns its images with their masks and conditions.
RawSource read_index(Index index, const ReadOptions& options);

}  // namespace agon
