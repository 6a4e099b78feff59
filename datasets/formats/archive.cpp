// Reads tar with libarchive, and gzip with zlib, which unlike libarchive verifies the stream's CRC.
#include "datasets/formats/archive.h"

#include <archive.h>
#include <archive_entry.h>
#include <zlib.h>

#include <algorithm>
#include <memory>

#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kFirstChunk = 1 << 16;
constexpr size_t kTarBlock = 512;
constexpr uint64_t kMaxPadding = 1 << 20;  // room for the next header, or for the trailing zeros

/// Holds the result of reading the headers of a tar archive, which may be incomplete.
struct TarIndex {
  std::vector<TarMember> members;  ///< Regular files that lie completely inside the given bytes.
  uint64_t end = 0;                ///< Offset after the last member whose header could be read.
  bool damaged = false;            ///< Reading stopped at a header with a wrong checksum.
};

/// Lists the members of a tar archive without copying their contents. Stops at the first header that cannot be read.
TarIndex index_tar(std::span<const std::byte> bytes, const std::string& path) {
  const std::unique_ptr<archive, decltype(&archive_read_free)> tar(archive_read_new(), archive_read_free);
  archive_read_support_format_tar(tar.get());
  if (bytes.size() < kTarBlock || archive_read_open_memory(tar.get(), bytes.data(), bytes.size()) != ARCHIVE_OK)
    fail(ErrorCode::kData, "expected a tar archive, found no valid header at the start of {}; download it again", path);
  TarIndex index;
  archive_entry* entry = nullptr;
  int status;
  while ((status = archive_read_next_header(tar.get(), &entry)) == ARCHIVE_OK || status == ARCHIVE_WARN) {
    const auto offset = static_cast<uint64_t>(archive_filter_bytes(tar.get(), 0));
    const uint64_t size = std::min(static_cast<uint64_t>(archive_entry_size(entry)), uint64_t{1} << 62);
    const char* name = archive_entry_pathname(entry);
    if (archive_entry_sparse_count(entry) > 0)
      fail(ErrorCode::kData, "expected regular files in {}, found a sparse file; extract the archive first", path);
    index.end = offset + (size + kTarBlock - 1) / kTarBlock * kTarBlock;
    if (index.end > bytes.size()) break;
    if (archive_entry_filetype(entry) == AE_IFREG && name) index.members.push_back({name, bytes.subspan(offset, size)});
  }
  index.damaged = status == ARCHIVE_RETRY;
  return index;
}

}  // namespace

bool is_gzip(std::span<const std::byte> bytes) {
  return bytes.size() >= 2 && bytes[0] == std::byte{0x1f} && bytes[1] == std::byte{0x8b};
}

std::vector<std::byte> gunzip(std::span<const std::byte> bytes, const std::string& path,
                              const DeclaredSize& declared_size) {
  z_stream stream{};
  constexpr int kGzipOnly = 16 + MAX_WBITS;
  if (inflateInit2(&stream, kGzipOnly) != Z_OK) fail(ErrorCode::kRun, "cannot decompress {}: out of memory", path);
  const std::unique_ptr<z_stream, int (*)(z_stream*)> closer(&stream, inflateEnd);

  std::vector<std::byte> unpacked(kFirstChunk);
  size_t size = 0, taken = 0;
  for (bool open = true; open;) {
    if (size == unpacked.size()) {
      const uint64_t max = std::min(declared_size(unpacked), kMaxUnpacked);
      if (size > max)
        fail(ErrorCode::kData,
             "{} decompresses to more than the {} bytes that its header declares: it is corrupt or not a dataset", path,
             max);
      unpacked.resize(std::min<uint64_t>(size * 2, max + 1));  // the extra byte detects excess data
    }
    // zlib's sizes are 32-bit, so pass input and output in chunks.
    const size_t in = std::min<size_t>(bytes.size() - taken, 1u << 30);
    const size_t out = std::min<size_t>(unpacked.size() - size, 1u << 30);
    stream.next_in = reinterpret_cast<Bytef*>(const_cast<std::byte*>(bytes.data() + taken));
    stream.avail_in = static_cast<uInt>(in);
    stream.next_out = reinterpret_cast<Bytef*>(unpacked.data() + size);
    stream.avail_out = static_cast<uInt>(out);
    const int state = inflate(&stream, Z_NO_FLUSH);
    taken += in - stream.avail_in;
    size += out - stream.avail_out;
    if (state == Z_STREAM_END) {
      // A gzip file may consist of several streams; any other trailing data indicate corruption.
      open = is_gzip(bytes.subspan(taken));
      if (!open && taken != bytes.size())
        fail(ErrorCode::kData, "{} is corrupt: found {} extra bytes after its compressed data", path,
             bytes.size() - taken);
      if (open) inflateReset(&stream);
    } else if (state == Z_BUF_ERROR || (state == Z_OK && taken == bytes.size() && stream.avail_out > 0)) {
      fail(ErrorCode::kData, "{} is truncated: its compressed data end after {} bytes", path, bytes.size());
    } else if (state != Z_OK) {
      fail(ErrorCode::kData, "{} is corrupt: its compressed data are damaged near byte {}", path, taken);
    }
  }
  unpacked.resize(size);
  return unpacked;
}

FileContents::FileContents(const std::string& path, const DeclaredSize& declared_size)
    : mapping_(path), bytes_(mapping_.bytes()) {
  if (!is_gzip(bytes_)) return;
  unpacked_ = gunzip(bytes_, path, declared_size);
  bytes_ = unpacked_;
}

std::vector<TarMember> tar_members(std::span<const std::byte> bytes, const std::string& path) {
  TarIndex index = index_tar(bytes, path);
  if (index.damaged)
    fail(ErrorCode::kData, "{} is corrupt: the tar header at byte {} has a wrong checksum; download it again", path,
         index.end);
  if (index.end > bytes.size())
    fail(ErrorCode::kData, "{} is truncated: its last member ends outside the archive; download it again", path);
  // libarchive accepts an archive that is cut off between two members, which would silently drop images.
  const std::span<const std::byte> rest = bytes.subspan(index.end);
  if (rest.size() < kTarBlock || std::ranges::count(rest.first(kTarBlock), std::byte{0}) != int64_t{kTarBlock})
    fail(ErrorCode::kData,
         "{} is truncated or corrupt: it stops at byte {} without the zeros that end a tar archive; download it again",
         path, index.end);
  return std::move(index.members);
}

uint64_t declared_tar_size(std::span<const std::byte> prefix, const std::string& path) {
  return index_tar(prefix, path).end + kMaxPadding;
}

}  // namespace agon
