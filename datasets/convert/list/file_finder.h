#pragma once

#include <cstdint>
#include <string>
#include <unordered_map>
#include <vector>

namespace agon {

/// Finds files by what a table's cell says: the end of a path, with or without suffix and leading zeros.
class FileFinder {
 public:
  using Found = std::vector<int32_t>;  ///< indices into the paths

  /// Indexes the sorted `paths` for the cells of the table at the path `table`. For a table train.csv, files are looked
  /// up in the folder train/ if that exists, and else below the table's folder. `encoding` is
  /// FileTree::path_encoding().
  FileFinder(const std::vector<std::string>& paths, const std::string& table, const std::string& encoding);

  /// Returns the file with exactly this path from the table's folder, in any Unicode form.
  Found at(const std::string& path) const;
  /// Returns the files that a cell may name; several if it is ambiguous.
  Found files(std::string cell) const;
  /// Returns the files below the folders called `cell`.
  Found folder(const std::string& cell) const;

 private:
  std::string folder_;  // the table's folder, with a leading and a trailing slash
  // Indices by key. The keys of `files_` are "/" + a whole path, the end of a path, or "\n" + an unpadded number.
  std::unordered_map<std::string, Found> files_, folders_;
};

}  // namespace agon
