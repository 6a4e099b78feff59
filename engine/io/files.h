#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "engine/io/checksum.h"
#include "kernels/error.h"

namespace agon {

/// Signals that a write failed because the disk or the user's quota is full. Its code is kRun.
struct DiskFull : Error {
  using Error::Error;
};

/// Maps a whole file into memory, read-only.
class MappedFile {
 public:
  /// Maps the file. Throws Error(kData) if it is missing, unreadable or not a regular file.
  explicit MappedFile(const std::string& path);
  ~MappedFile();
  MappedFile(const MappedFile&) = delete;
  MappedFile& operator=(const MappedFile&) = delete;

  /// Returns the contents, which are valid as long as this object.
  std::span<const std::byte> bytes() const { return {data_, size_}; }
  /// Returns the path of the file.
  const std::string& path() const { return path_; }

 private:
  std::string path_;
  const std::byte* data_ = nullptr;
  size_t size_ = 0;
};

/// Writes a file atomically. Data go to a file without a name in the same folder, which commit() syncs and names.
/// Without commit(), after an error such as a full disk, and after `kill -9`, an existing file is unchanged and no
/// other is left. On file systems that lack O_TMPFILE, such as NFS, a killed process leaves the hidden file
/// .NAME.partial, which the next writer replaces. All methods throw Error(kRun) on failure.
class AtomicFile {
 public:
  /// Creates the temporary file for `path`.
  explicit AtomicFile(const std::string& path);
  ~AtomicFile();
  AtomicFile(const AtomicFile&) = delete;
  AtomicFile& operator=(const AtomicFile&) = delete;

  /// Appends `bytes` bytes.
  void write(const void* data, size_t bytes);
  /// Overwrites previously written bytes at `offset`, such as a checksum in a header.
  void rewrite(uint64_t offset, const void* data, size_t bytes);
  /// Flushes the temporary file to disk. For files that belong together, sync() all of them before the first commit().
  void sync();
  /// Flushes the file to disk and gives it its final name.
  void commit() { commit_as(path_); }
  /// Works like commit(), but gives the file another path on the same file system, such as one in an AtomicFileGroup.
  void commit_as(const std::string& path);

  /// Returns the path of the file.
  const std::string& path() const { return path_; }
  /// Returns a path at which this process can read the file until commit().
  std::string draft_path() const { return is_named_ ? temporary_ : "/proc/self/fd/" + std::to_string(file_); }

 private:
  /// Locks the file and gives it its temporary name, which keeps other writers of the path waiting until commit().
  void lock_path();
  [[noreturn]] void abort(int error);
  void discard() noexcept;

  std::string path_, temporary_;
  int file_ = -1;
  bool is_named_ = false;  // the file is at `temporary_`, and locked
};

/// Holds an exclusive lock (flock) on a file until the object is destroyed or the process ends.
class FileLock {
 public:
  /// Selects whether to block if another process holds the lock.
  enum class IfTaken { kWait, kFail };
  /// Creates the file if needed and tries to lock it. Does not throw; check error().
  FileLock(const std::string& path, IfTaken if_taken);
  ~FileLock();
  FileLock(const FileLock&) = delete;
  FileLock& operator=(const FileLock&) = delete;

  /// Returns 0 if the lock is held, EWOULDBLOCK if another process holds it, or another errno.
  int error() const { return error_; }
  /// Returns true if `path` still refers to the locked file, which may have been moved or removed.
  bool is_at(const std::string& path) const;
  /// Writes the identity of this process into the file, for is_locked(). If you call it, do so every few seconds.
  void heartbeat() const;

 private:
  int file_, error_ = 0;
};

/// Returns true if a running process holds a FileLock on `path`. Some file systems have no locks, or keep those of a
/// crashed machine, so the holder's FileLock::heartbeat() is checked too: its process must exist or, if it is on
/// another machine, must have written the heartbeat in the last two minutes.
bool is_locked(const std::string& path);

/// Appends whole lines to a text file; a partially written line is removed. All methods throw Error(kRun) on failure.
class LineFile {
 public:
  /// Opens an existing file for appending.
  explicit LineFile(const std::string& path);
  ~LineFile();
  LineFile(const LineFile&) = delete;
  LineFile& operator=(const LineFile&) = delete;

  /// Appends `line` and a newline.
  void append(std::string line);
  /// Flushes the file to disk.
  void sync();

 private:
  std::string path_;
  int file_;
};

/// Writes a group of files that must never be mixed with older versions. They are staged in a hidden sub-folder.
/// commit() marks that as complete, and then moves each file over the old one; if the process is killed meanwhile,
/// finish_replacing() moves the rest. Without commit(), the staged files are removed. Concurrent groups in one folder
/// are serialized. All methods throw Error(kRun) on failure.
class AtomicFileGroup {
 public:
  /// Creates `folder` if it does not exist.
  explicit AtomicFileGroup(const std::string& folder);
  ~AtomicFileGroup();
  AtomicFileGroup(const AtomicFileGroup&) = delete;
  AtomicFileGroup& operator=(const AtomicFileGroup&) = delete;

  /// Adds the file `name` to the group and returns the staging path that the caller must write.
  std::string path(const std::string& name);
  /// Adds the file `name` with the given contents to the group. Thread-safe, and keeps nothing in memory.
  void write(const std::string& name, std::string_view contents);
  /// Replaces the old files with those of the group. Other files beside a staging path() are removed.
  void commit();

 private:
  std::string folder_, hidden_;
  std::set<std::string> names_;      // of path()
  std::atomic<size_t> written_ = 0;  // calls of write()
  int lock_ = -1;
  bool is_new_folder_ = false;  // the group has created it
};

/// Completes an interrupted AtomicFileGroup::commit() in the folder `path`, or in the folder that holds the file
/// `path`. Call it before reading such files. Throws Error(kRun) on failure.
void finish_replacing(const std::string& path);

/// Writes a whole file through an AtomicFile, from bytes, text or a callback. Throws Error(kRun) on failure.
void write_atomically(const std::string& path, std::span<const std::byte> bytes);
void write_atomically(const std::string& path, std::string_view text);
void write_atomically(const std::string& path, const std::function<void(AtomicFile&)>& write_contents);

/// Returns the contents of a file. Throws Error(kData) if it cannot be read.
std::string read_text(const std::string& path);

/// Creates a folder and its parents if they do not exist. Throws Error(kRun) on failure.
void make_folder(const std::string& path);

}  // namespace agon
