#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "engine/io/files.h"

namespace agon {

/// The most that one compressed file may unpack to; more is refused as absurd.
constexpr uint64_t kMaxUnpacked = uint64_t{8} << 30;

bool is_gzip(std::span<const std::byte> bytes);

/// The most bytes that a file can unpack to, by the headers in the part that is unpacked already. Later headers may
/// raise it. Throws Error(kData) when a header is damaged.
using PromisedSize = std::function<uint64_t(std::span<const std::byte> beginning)>;

/// Unpacks gzip, and stops as soon as there is more than was promised. Memory grows with the data that really arrive,
/// whatever a header promises. Error(kData) when the stream is truncated or corrupt, has data after its end, or unpacks
/// to more than promised. `path` is for messages.
std::vector<std::byte> gunzip(std::span<const std::byte> bytes, const std::string& path, const PromisedSize& promised);

/// The bytes of a file, unpacked when they are gzip; a plain file stays memory-mapped.
class FileContents {
 public:
  FileContents(const std::string& path, const PromisedSize& promised);
  std::span<const std::byte> bytes() const { return bytes_; }
  const std::string& path() const { return mapping_.path(); }

 private:
  MappedFile mapping_;
  std::vector<std::byte> unpacked_;
  std::span<const std::byte> bytes_;
};

struct TarMember {
  std::string name;  ///< path inside the archive
  std::span<const std::byte> bytes;
};

/// The regular files of a tar archive (ustar, GNU or pax; names over 100 characters only in ustar's prefix field).
/// Error(kData) when a header's checksum or size does not fit, or the block of zeros at the end is missing.
std::vector<TarMember> tar_members(std::span<const std::byte> archive, const std::string& path);

/// The PromisedSize of a tar archive: it goes on to the end of the last member whose header is there, and one header.
uint64_t promised_tar_size(std::span<const std::byte> beginning, const std::string& path);

}  // namespace agon
