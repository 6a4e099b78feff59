// Makes the index of a folder or an archive: by the user's path patterns, by its own tables, or by a convention.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/options.h"

namespace agon {

/// Builds an index with a row for each image of `tree`, or for each file that ends in `suffix` if that is given. Throws
/// Error(kData) if there are no images, if a pattern matches none or is ambiguous, or if a table or column that
/// `options` name is missing.
Index list_rows(FileTree tree, const ListOptions& options, std::string_view suffix);

/// Moves Index::other_files, which no step has used, to the skipped files.
void skip_other_files(Index& index);

}  // namespace agon
