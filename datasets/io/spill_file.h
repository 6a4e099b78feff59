// Keeps blocks of bytes on disk, where they do not count as memory in use.
#pragma once

#include <cerrno>
#include <mutex>
#include <span>
#include <string>
#include <utility>

#include "datasets/io/byte_source.h"
#include "engine/io/temporary_file.h"

namespace agon {

/// Holds blocks of bytes in a TemporaryFile, one after the other. Thread-safe.
class SpillFile {
 public:
  /// Creates an empty file. `contents` is for messages. Throws like TemporaryFile.
  explicit SpillFile(const std::string& contents) : file_(contents), stored_(source_of(file_.descriptor(), contents)) {}

  /// Stores `bytes`, and returns their offset. Throws Error(kRun) if that fails, or has failed before.
  uint64_t append(std::span<const std::byte> bytes) {
    const std::scoped_lock lock(mutex_);
    if (std::exchange(is_torn_, true)) file_.fail_to_store(ENOSPC);
    file_.write(bytes);
    is_torn_ = false;
    return std::exchange(size_, size_ + bytes.size());
  }

  /// Reads to.size() stored bytes, from `offset` on.
  void read(uint64_t offset, std::span<std::byte> to) const { stored_.read(offset, to); }

 private:
  TemporaryFile file_;
  const ByteSource stored_;
  std::mutex mutex_;
  uint64_t size_ = 0;
  bool is_torn_ = false;  // A write has failed, so the file may be longer than size_.
};

}  // namespace agon
