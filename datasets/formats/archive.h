#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "engine/io/files.h"

namespace agon {

/// Limits the decompressed size of one file, in bytes.
constexpr uint64_t kMaxUnpacked = uint64_t{8} << 30;

/// Returns true if `bytes` starts with the gzip magic number.
bool is_gzip(std::span<const std::byte> bytes);

/// Returns an upper bound on a file's decompressed size, from the headers in the `prefix` decompressed so far. A longer
/// prefix may raise the bound. Throws Error(kData) if a header is malformed.
using DeclaredSize = std::function<uint64_t(std::span<const std::byte> prefix)>;

/// Decompresses gzip data. To defuse decompression bombs, memory grows only with the actual output, and decompression
/// stops once that exceeds `declared_size`. Throws Error(kData), naming `path`, in that case and if the stream is
/// truncated, corrupt or followed by other data.
std::vector<std::byte> gunzip(std::span<const std::byte> bytes, const std::string& path,
                              const DeclaredSize& declared_size);

/// Holds the contents of a file: decompressed with gunzip() if it is gzip, otherwise memory-mapped.
class FileContents {
 public:
  FileContents(const std::string& path, const DeclaredSize& declared_size);
  std::span<const std::byte> bytes() const { return bytes_; }
  const std::string& path() const { return mapping_.path(); }

 private:
  MappedFile mapping_;
  std::vector<std::byte> unpacked_;
  std::span<const std::byte> bytes_;
};

/// Describes one regular file in a tar archive.
struct TarMember {
  std::string name;  ///< path inside the archive
  std::span<const std::byte> bytes;
};

/// Lists the regular files of an uncompressed tar archive; their contents point into `bytes`. Throws Error(kData),
/// naming `path`, if the archive is corrupt or truncated, including a missing end-of-archive marker.
std::vector<TarMember> tar_members(std::span<const std::byte> bytes, const std::string& path);

/// Implements DeclaredSize for tar: returns the end of the last member whose header is in `prefix`, plus 1 MiB.
uint64_t declared_tar_size(std::span<const std::byte> prefix, const std::string& path);

}  // namespace agon
