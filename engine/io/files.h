#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "engine/io/checksum.h"

namespace agon {

/// Read-only memory map of a whole file. Throws Error(kData) when the file is missing, unreadable or no regular file.
class MappedFile {
 public:
  explicit MappedFile(const std::string& path);
  ~MappedFile();
  MappedFile(const MappedFile&) = delete;
  MappedFile& operator=(const MappedFile&) = delete;

  std::span<const std::byte> bytes() const { return {data_, size_}; }
  const std::string& path() const { return path_; }

 private:
  std::string path_;
  const std::byte* data_ = nullptr;
  size_t size_ = 0;
};

/// A file that appears under its name only when it is complete: bytes go to a hidden temporary file in the same folder,
/// which commit() syncs to disk and renames. Without commit(), or when anything fails (full disk, unwritable folder),
/// the temporary file is removed and a file that was there before stays as it was. Two writers of one file take turns.
/// Failures are Error(kRun).
class AtomicFile {
 public:
  explicit AtomicFile(const std::string& path);
  ~AtomicFile();
  AtomicFile(const AtomicFile&) = delete;
  AtomicFile& operator=(const AtomicFile&) = delete;

  void write(const void* data, size_t bytes);
  /// Overwrites bytes written before, e.g. a checksum in a header.
  void rewrite(uint64_t offset, const void* data, size_t bytes);
  /// Syncs to disk, still under the temporary name.
  /// For files that belong together: sync() all of them, then commit() each.
  void sync();
  void commit();

  const std::string& path() const { return path_; }

 private:
  [[noreturn]] void give_up(int error);
  void discard() noexcept;

  std::string path_, temporary_;
  int file_ = -1;
};

/// An exclusive lock on a file, which is made if it does not exist. It ends with the object or with the process,
/// however that ends.
class FileLock {
 public:
  enum class IfTaken { kWait, kGiveUp };
  FileLock(const std::string& path, IfTaken if_taken);
  ~FileLock();
  FileLock(const FileLock&) = delete;
  FileLock& operator=(const FileLock&) = delete;

  /// Why there is no lock: errno; EWOULDBLOCK if another process has it; 0 if this one has.
  int error() const { return error_; }
  /// Whether the file at `path` is the locked one: it may have been moved or removed.
  bool is_at(const std::string& path) const;

 private:
  int file_, error_ = 0;
};

/// Whether a process has a FileLock there; also true on file systems without locks, where nobody can tell.
bool is_locked(const std::string& path);

/// A text file that grows by whole lines: one that does not fit on the disk is removed again. Failures are Error(kRun).
class LineFile {
 public:
  explicit LineFile(const std::string& path);  ///< of a file that exists
  ~LineFile();
  LineFile(const LineFile&) = delete;
  LineFile& operator=(const LineFile&) = delete;

  void append(std::string line);  ///< without its end
  void sync();                    ///< to disk

 private:
  std::string path_;
  int file_;
};

/// Files that belong together and appear together. Each is written into a hidden sub-folder. When all are complete,
/// commit() removes the earlier files of those names and moves the new ones into the folder, so that old and new are
/// never mixed. The file that was named first is removed first and moved last: if it is there, all are, even after a
/// crash. Without commit() the new ones are removed. Two drafts of one folder take turns.
class FolderDraft {
 public:
  explicit FolderDraft(const std::string& folder);  ///< created if it does not exist
  ~FolderDraft();
  FolderDraft(const FolderDraft&) = delete;
  FolderDraft& operator=(const FolderDraft&) = delete;

  /// The path at which to write the file `name`.
  std::string path(const std::string& name);
  void write(const std::string& name, std::string_view contents);
  void commit();

 private:
  std::string folder_, hidden_;
  std::vector<std::string> names_;
  int lock_ = -1;
};

void write_atomically(const std::string& path, std::span<const std::byte> bytes);
void write_atomically(const std::string& path, std::string_view text);
void write_atomically(const std::string& path, const std::function<void(AtomicFile&)>& write_contents);

/// The whole file as text. Error(kData) when it cannot be read.
std::string read_text(const std::string& path);

/// Creates the folder and its parents, unless they exist. Error(kRun) when that fails.
void make_folder(const std::string& path);

}  // namespace agon
