// Makes the index of a folder or an archive: by the user's path patterns, by its own tables, or by a convention.
#pragma once

#include "datasets/convert/list/index.h"

namespace agon {

/// Builds an index with a row for each image of `tree`, or for each file that ends in `suffix` if that is given. If the
/// layout had to be guessed, Index::doubts lists the reasons to distrust it. Throws Error(kData) if there are no
/// images, if a pattern matches none or is ambiguous, or if a table or column that `options` name is missing.
Index make_index(FileTree tree, const ReadOptions& options, std::string_view suffix = {});

/// Lists the image files of the table, folder or archive at `path`. Throws Error(kData), showing what the folder holds,
/// if its layout is uncertain, and a DoubtError if some files lack their mask or other partner.
ImageFiles list_image_files(const std::filesystem::path& path, const ReadOptions& options,
                            std::string_view suffix = {});

/// Returns true if `file` has the suffix or the content of an image.
bool is_image_file(const FileTree& tree, const FileTree::File& file);
/// Returns true if a file has the signature of a sample or a plot of agon, or is the dataset.json of samples.
bool is_generated_file(const FileTree& tree, const std::string& path);

}  // namespace agon
