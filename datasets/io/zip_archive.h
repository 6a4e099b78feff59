// Random access to the members of a zip archive, through libzip.
#pragma once

#include <memory>
#include <mutex>
#include <semaphore>
#include <span>
#include <string>
#include <vector>

#include "datasets/io/archive.h"

struct zip;

namespace agon {

/// Lists and reads a zip archive.
class ZipArchive {
 public:
  /// Reads the central directory. Throws Error(kData) if the archive is truncated or corrupt.
  explicit ZipArchive(std::string path);

  /// Returns the members, whose names have the bytes that are stored. Throws Error(kData) for a decompression bomb.
  std::vector<ArchiveMember> members();
  /// Reads the first `to.size()` bytes of a member, and verifies its CRC if that is all of it. Thread-safe. Throws
  /// Error(kData), which calls the member `name`, if it is corrupt or its compression is unknown.
  void read(const ArchiveMember& member, std::span<std::byte> to, const std::string& name);

 private:
  using Handle = std::shared_ptr<zip>;

  Handle open() const;
  /// Returns a handle that no other thread uses, until the result is destroyed.
  Handle borrow();

  const std::string path_;
  std::mutex mutex_;
  std::vector<Handle> idle_;  // guarded by mutex_
  std::counting_semaphore<> available_;
};

}  // namespace agon
