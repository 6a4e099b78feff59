// Tells what kind of file a path is, by its name or its first bytes.
#pragma once

#include <string>
#include <string_view>

#include "datasets/convert/list/file_tree.h"

namespace agon {

/// Returns true if `file` has the suffix or the content of an image.
bool is_image_file(const FileTree& tree, const FileTree::File& file);

/// Returns true if a file has the signature of a sample or a plot of agon, or is the dataset.json of samples.
bool is_generated_file(const FileTree& tree, const std::string& path);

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

/// Returns the suffix of `path` in lowercase, with its dot.
std::string suffix_of(std::string_view path);

/// Returns the first MiB of a file; nothing if it is no text, or cannot be read.
std::string text_start(const FileTree& tree, const std::string& path);

/// Returns true if `path` is named like a TFRecord file.
bool is_tfrecord_name(const std::string& path);

}  // namespace agon
