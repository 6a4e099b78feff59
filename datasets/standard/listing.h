// Makes the index of a folder or an archive: by the user's path patterns, by its own tables, or by a convention.
#pragma once

#include "datasets/standard/index.h"

namespace agon {

/// Returns a row for each image of `tree`, or for each file with a `suffix`. Without options.images, Index::doubts says
/// why the rows must not be used unseen. Throws Error(kData) if there are no images, if a pattern matches none or is
/// ambiguous, or if a table or column that `options` name is missing.
Index make_index(FileTree tree, const ReadOptions& options, std::string_view suffix = {});

/// Lists the files of the table at `path`, or those that make_index() finds in a folder or an archive. Throws
/// Error(kData), showing what the folder holds, if the index has doubts, and a DoubtError if it has flaws.
ImageFiles list_image_files(const std::filesystem::path& path, const ReadOptions& options,
                            std::string_view suffix = {});

/// Returns true if `file` has the suffix or the content of an image.
bool is_image_file(const FileTree& tree, const FileTree::File& file);
/// Returns true if a file has the signature of a sample or a plot of agon, or is the dataset.json of samples.
bool is_generated_file(const FileTree& tree, const std::string& path);

}  // namespace agon
