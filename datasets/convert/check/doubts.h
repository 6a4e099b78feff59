// Heuristics that detect when a standard layout would misread a folder, for example by taking masks for images. A
// "doubt" is a message that describes such a suspicion. It stops the command, and never changes how files are read.
#pragma once

#include "datasets/convert/list/index.h"
#include "datasets/convert/list/looks.h"

namespace agon {

/// Checks whether the automatically detected layout has misread the folder, and appends a message to index.doubts for
/// each suspicion. With `compares_images`, also decodes some images to find masks and pairs among them.
void find_doubts(Index& index, const ReadOptions& options, bool compares_images);

/// Adds a note or a warning to index.findings if the paths seem to name classes, splits or patients that the rows lack.
void note_unread_names(Index& index, const ReadOptions& options);

/// Appends a message to index.doubts for unread archives, tables, lists and annotations in Index::other_files.
void doubt_other_files(Index& index, const ReadOptions& options);

/// Returns true for documentation, licenses, checksums, code, and what cameras and file managers leave.
bool is_harmless(const std::string& path);
/// Returns true if `path` has the suffix of an archive, also of one that agon cannot read.
bool is_archive_name(const std::string& path);
/// Returns true if `path` is a JSON file with the keys of COCO's annotations.
bool is_coco_file(const FileTree& tree, const std::string& path);

/// Describes a file that is no image: its format, or its first line.
std::string file_description(const FileTree& tree, const std::string& path);
/// Returns a line of advice for each format that `descriptions` name and that agon cannot read as it is.
std::string unreadable_file_advice(const std::string& descriptions);

}  // namespace agon
