// The handle through which agon reaches the files of a folder that it manages, such as that of a run or a model.
#pragma once

#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "engine/io/files.h"
#include "engine/io/formats.h"

namespace agon {

/// Gives access to the entries of a folder that may come from an untrusted source, and so follows no symbolic link out
/// of it. The folder's own path may contain links. In a snapshot in the cache of huggingface_hub, links to the model's
/// blobs are allowed too.
///
/// A `name` is a relative path, such as "samples/000100.png". Every method that takes one throws RefusedFile if it
/// leads out of the folder, or to a pipe or a device.
class Folder {
 public:
  /// Refers to the folder at `path`, which need not exist. "" is the current folder.
  explicit Folder(std::string path) : path_(std::move(path)) {}
  /// Returns the folder that contains `file`, without resolving links.
  static Folder holding(const std::string& file);

  /// Returns the path of the folder.
  const std::string& path() const { return path_; }
  /// Returns the path of the entry `name`, for functions that open files. Throws Error(kRun) if the folder was locked
  /// and has since been moved or removed, because another run may own its path now.
  std::string operator/(const std::string& name) const;

  /// Returns true if the entry `name` exists.
  bool has(const std::string& name) const;
  /// Returns the paths of the entries whose names end in `suffix`, sorted. A missing folder has none.
  std::vector<std::string> list(std::string_view suffix) const;
  /// Returns the contents of a file. Throws Error(kData) if it cannot be read.
  std::string read(const std::string& name) const { return read_text(*this / name); }
  /// Writes a file atomically. Throws Error(kRun) on failure.
  void write(const std::string& name, std::string_view text) const { write_atomically(*this / name, text); }
  /// Removes a file, if it exists. Throws Error(kRun) on failure.
  void remove(const std::string& name) const;

  /// Creates the folder, and locks it against other runs until this object and its copies are destroyed. Throws
  /// Error(kUsage), which ends in `advice`, if another run has locked it, or if it cannot be written.
  void lock(std::string_view advice);
  /// Returns true if a running process has locked the folder.
  bool is_locked() const;

 private:
  std::string path_;
  std::shared_ptr<const FileLock> lock_;
};

}  // namespace agon
