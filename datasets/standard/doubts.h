// Looks for signs that a convention misreads a folder. A sign stops the command; it never changes the reading.
#pragma once

#include "datasets/standard/index.h"
#include "datasets/standard/looks.h"

namespace agon {

/// Adds to index.doubts what speaks against the rows that a convention has given. With `compares_images`, also looks
/// for images that are versions or masks of others.
void find_doubts(Index& index, const ReadOptions& options, bool compares_images);

/// Adds to index.findings the classes, splits and patients that the paths seem to name, but the rows do not have.
void note_unread_names(Index& index, const ReadOptions& options);

/// Adds to index.doubts the archives, tables, lists and annotations among Index::other_files.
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
