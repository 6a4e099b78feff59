// Heuristics that detect when a standard layout would misread a folder, for example by taking masks for images. A
// "doubt" is a message that describes such a suspicion. It stops the command, and never changes how files are read.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/list/looks.h"
#include "datasets/convert/options.h"

namespace agon {

/// Checks whether the automatically detected layout has misread the folder, and appends a message to index.doubts for
/// each suspicion. With `compares_images`, also decodes some images to find masks and pairs among them.
void find_doubts(Index& index, const ReadOptions& options, bool compares_images);

/// Adds a note or a warning to index.findings if the paths seem to name classes or splits that the rows lack.
void note_unread_names(Index& index, const ReadOptions& options);

/// Appends a message to index.doubts for unread archives, tables, lists and annotations in Index::other_files.
void doubt_other_files(Index& index, const ListOptions& options);

}  // namespace agon
