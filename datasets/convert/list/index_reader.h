// Reads an index from a table.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

#include "datasets/convert/list/file_tree.h"
#include "datasets/convert/list/index.h"
#include "datasets/convert/list/table.h"
#include "datasets/convert/options.h"

namespace agon {

/// Returns true if `path` is a file that is named like a table.
bool is_index_file(const std::filesystem::path& path);

/// Parses the table at `path` in `tree`, like parse_table().
Table read_table(const FileTree& tree, const std::string& path, const std::string& encoding = "",
                 bool keeps_ragged = false);

/// Returns the column of an index that names the images. Throws Error(kData) if there is none.
size_t file_column(const Table& table);

/// Returns the files that an index refers to: options.root, or else the folder or archive in its column `root`, or else
/// its own folder. A folder is not listed. Throws Error(kData) if that column varies, or leaves the table's folder.
FileTree open_root(const Table& table, const ListOptions& options);

/// Returns a cell as a normalized path in `tree`, or nullopt if it leaves the tree.
std::optional<std::string> path_in_tree(std::string cell, const FileTree& tree);

/// Throws Error(kData) for a row whose `cell` is not the path of a file in `tree`.
[[noreturn]] void fail_for_file(const Table& table, size_t row, const std::string& cell, const FileTree& tree);

/// Reads an index whose paths are in `tree`. Throws Error(kData), naming the row, for a missing file (unless
/// options.skip_bad), a path that leaves the tree, an image with two rows, or a group in two splits.
Index parse_index(Table table, FileTree tree, const ListOptions& options);

}  // namespace agon
