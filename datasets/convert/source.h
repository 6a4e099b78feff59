// What the stages of reading begin with, and what they pass on.
#pragma once

#include <filesystem>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "datasets/raw_split.h"

namespace agon {

struct FileTree;

/// Holds the path of a dataset, and its files once they are listed, so that detecting its format, checking it and
/// reading it share one listing. Not thread-safe.
class SourceFiles {
 public:
  SourceFiles(std::filesystem::path path) : path_(std::move(path)) {}
  SourceFiles(const std::string& path) : path_(path) {}
  SourceFiles(const char* path) : path_(path) {}

  const std::filesystem::path& path() const { return path_; }
  /// Returns the files, which the first call lists. Throws like open_file_tree().
  const FileTree& tree() const;
  /// Returns what lies directly in the folder, which the first call lists; nothing if it cannot be listed.
  const std::vector<std::filesystem::directory_entry>& entries() const;

 private:
  std::filesystem::path path_;
  mutable std::shared_ptr<const FileTree> tree_;
  mutable std::optional<std::vector<std::filesystem::directory_entry>> entries_;
};

/// Lists what a file may lack that the others of its dataset have.
enum class Lack { kNothing, kSplit, kMask, kCondition, kLabel, kAttribute, kSite, kRow };

/// Describes a file that is not part of the dataset.
struct SkippedFile {
  std::string name;
  std::string reason;          ///< files with the same reason are counted together
  Lack lack = Lack::kNothing;  ///< what the file lacks, if that is why it is left out
};

/// Says how folders correspond to classes.
struct ClassFolders {
  std::string pattern;        ///< the path pattern by which folders became classes; else empty
  bool match_labels = false;  ///< each labeled image lies in a folder that is named like its class
};

/// Holds the splits that a reader found.
struct RawSource {
  RawSplit train;
  std::optional<RawSplit> test;
  std::vector<SkippedFile> skipped;
  bool has_unused_arrays = false;  ///< the source has arrays that were not read, apart from "provenance"
  ClassFolders class_folders = {};

  /// Returns the training split and, if there is one, the test split.
  std::vector<RawSplit*> splits() { return test ? std::vector{&train, &*test} : std::vector{&train}; }
};

/// Decodes both splits into memory.
DataSource in_memory(const RawSource& raw);

}  // namespace agon
