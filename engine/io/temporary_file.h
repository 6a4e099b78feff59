#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

namespace agon {

/// Owns a file without a name in $TMPDIR, or else in /var/tmp. No other user can open it, and the system frees it when
/// it is neither open nor mapped, even after `kill -9`. All methods throw Error(kRun) on failure, such as a full disk.
class TemporaryFile {
 public:
  /// Creates an empty file. `contents`, such as "the contents of x.tar.gz", is for messages.
  explicit TemporaryFile(std::string contents);
  ~TemporaryFile();
  TemporaryFile(const TemporaryFile&) = delete;
  TemporaryFile& operator=(const TemporaryFile&) = delete;

  /// Returns the number of bytes that temporary files may still take; 0 if none can be created.
  static uint64_t room();

  /// Appends `bytes`.
  void write(std::span<const std::byte> bytes);
  /// Extends the file with zeros to `size` > 0 bytes, and maps it for writing. The memory outlives this object.
  std::shared_ptr<uint8_t> map(size_t size);
  /// Returns the file descriptor.
  int descriptor() const { return file_; }
  /// Throws Error(kRun) for a write that failed with the errno `error`. `size` is the intended size in bytes, or 0.
  [[noreturn]] void fail_to_store(int error, uint64_t size = 0) const;

 private:
  std::string contents_, folder_;
  int file_;
};

}  // namespace agon
