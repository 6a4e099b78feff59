#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <string>
#include <vector>

#include "datasets/convert/source.h"
#include "datasets/io/archive.h"

namespace agon {

using Paths = std::vector<std::string>;

/// Lists the files below a folder or in an archive. Paths are relative and separated by "/".
struct FileTree {
  struct File {
    std::string path;
    std::string error;  ///< why it cannot be read, for a broken link or an unreadable folder; else empty
  };
  std::string name;                        ///< the source, for messages
  std::string prefix;                      ///< precedes a path in messages; empty or ends in "/"
  std::vector<File> files;                 ///< sorted by path component
  std::vector<std::string> empty_folders;  ///< folders with only hidden files, or none
  std::vector<std::string> links;          ///< the symbolic links in a folder, to files and to folders
  std::vector<SkippedFile> skipped;        ///< hidden files, devices, link loops and replaced members
  /// Returns at least the first `limit` bytes of a file, or all of it. Thread-safe. Throws Error(kData).
  std::function<FileBytes(const std::string& path, size_t limit)> read;
  std::string encoding = {};  ///< of the paths that are not UTF-8, if the archive's format states one

  /// Returns up to `limit` bytes of a file. Throws like `read`.
  std::string first_bytes(const std::string& path, size_t limit) const;
  /// Returns the encoding of the paths that are not UTF-8, given the value of --encoding; empty if it is unknown.
  std::string path_encoding(const std::string& stated) const { return stated.empty() ? encoding : stated; }
};

/// Returns true if `path` is a file that starts like, or is named like, a zip or tar archive.
bool is_zip_or_tar(const std::filesystem::path& path);

/// Lists a folder, following links; an archive, without its top folder if it has only one; or a single other file.
/// A compressed tar archive, which has no random access, is decompressed once into an unnamed file in $TMPDIR or
/// /var/tmp. Throws Error(kData) if an archive is truncated, corrupt, a decompression bomb, or has a path with "..".
FileTree open_file_tree(const std::filesystem::path& path);
/// Puts tree.files into their order.
void sort_files(FileTree& tree);
/// Returns a tree that reads the files below `folder`, but does not list them.
FileTree unlisted_folder(const std::filesystem::path& folder);

}  // namespace agon
