#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "datasets/io/byte_source.h"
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

/// Holds the bytes of a file, and what keeps them alive.
struct FileBytes {
  std::span<const std::byte> bytes;
  std::shared_ptr<const void> storage;
};

/// Describes one member of a zip or tar archive.
struct ArchiveMember {
  enum class Type { kFile, kFolder, kHardLink, kSymlink, kOther };
  std::string name;  ///< as stored; may be absolute or contain ".."
  Type type = Type::kFile;
  std::string target;   ///< the path that a link points to
  uint64_t offset = 0;  ///< tar: of the contents, in bytes; zip: the member's index
  uint64_t size = 0;    ///< bytes, decompressed
  bool encrypted = false;
};

/// Returns true if `source` starts like a zip archive.
bool is_zip(const ByteSource& source);
/// Returns true if `source` starts like a tar archive, which may be compressed with gzip, bzip2, xz or zstd.
bool is_tar(const ByteSource& source);

/// Throws Error(kData), naming `path`, if `packed` bytes decompress to implausibly many for a dataset.
void check_not_a_bomb(uint64_t unpacked, uint64_t packed, const std::string& path);

/// Lists an uncompressed tar archive. Throws like tar_members().
std::vector<ArchiveMember> list_tar(const ByteSource& source, const std::string& path);
/// Passes the decompressed contents of a gzip, bzip2, xz or zstd file to `take` in blocks. Returns false if the file is
/// not compressed. Throws Error(kData) if it is truncated, corrupt or a decompression bomb.
bool decompress_file(const ByteSource& source, const std::string& path,
                     const std::function<void(std::span<const std::byte>)>& take);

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
