// Reads tar with libarchive, and gzip with zlib, which unlike libarchive verifies the stream's CRC.
#include "datasets/io/archive.h"

#include <archive.h>
#include <archive_entry.h>
#include <zlib.h>

#include <algorithm>
#include <cstring>
#include <memory>
#include <utility>

#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kFirstChunk = 1 << 16;
constexpr size_t kTarBlock = 512;
constexpr uint64_t kMaxPadding = 1 << 20;  // room for the next header, or for the trailing zeros

ByteSource memory_source(std::span<const std::byte> bytes) {
  return {bytes.size(), [bytes](uint64_t offset, std::span<std::byte> to) {
            std::ranges::copy(bytes.subspan(offset, to.size()), to.begin());
          }};
}

/// Returns up to `count` bytes at `offset`; fewer if the source ends before.
std::string bytes_at(const ByteSource& source, uint64_t offset, uint64_t count) {
  if (offset >= source.size) return {};
  std::string bytes(std::min(count, source.size - offset), '\0');
  source.read(offset, std::as_writable_bytes(std::span(bytes)));
  return bytes;
}

/// Runs libarchive on a ByteSource.
class ArchiveStream {
 public:
  enum class Filters { kNone, kCompression };

  /// Starts reading `format`, `block` bytes at a time.
  ArchiveStream(const ByteSource& source, size_t block, int (*format)(archive*), Filters filters = Filters::kNone)
      : source_(source), block_(block) {
    format(get());
    if (filters == Filters::kCompression)
      for (const auto support : {archive_read_support_filter_gzip, archive_read_support_filter_bzip2,
                                 archive_read_support_filter_xz, archive_read_support_filter_zstd})
        support(get());
    is_open_ = archive_read_open2(get(), this, nullptr, read, skip, nullptr) == ARCHIVE_OK;
  }

  archive* get() const { return archive_.get(); }
  bool is_open() const { return is_open_; }
  /// Returns the next member's header, or null at the end or after an error.
  archive_entry* next() {
    archive_entry* entry = nullptr;
    status_ = is_open_ ? archive_read_next_header(get(), &entry) : ARCHIVE_FATAL;
    return status_ == ARCHIVE_OK || status_ == ARCHIVE_WARN ? entry : nullptr;
  }
  /// Returns libarchive's result of the last next().
  int status() const { return status_; }
  std::string error() const {
    const char* text = archive_error_string(get());
    return text ? text : "unexpected end of data";
  }

 private:
  static la_ssize_t read(archive* from, void* self, const void** block) {
    auto& stream = *static_cast<ArchiveStream*>(self);
    try {
      stream.buffer_ = bytes_at(stream.source_, stream.position_, stream.block_);
    } catch (const Error& error) {  // must not unwind through C
      archive_set_error(from, EIO, "%s", error.what());
      return -1;
    }
    stream.position_ += stream.buffer_.size();
    *block = stream.buffer_.data();
    return std::ssize(stream.buffer_);
  }
  static la_int64_t skip(archive*, void* self, la_int64_t count) {
    auto& stream = *static_cast<ArchiveStream*>(self);
    const uint64_t skipped = std::min<uint64_t>(count, stream.source_.size - stream.position_);
    stream.position_ += skipped;
    return static_cast<la_int64_t>(skipped);
  }

  const ByteSource& source_;
  uint64_t position_ = 0;
  size_t block_;
  std::string buffer_;
  std::unique_ptr<archive, decltype(&archive_read_free)> archive_{archive_read_new(), archive_read_free};
  bool is_open_ = false;
  int status_ = ARCHIVE_OK;
};

/// Holds the result of reading the headers of a tar archive, which may be incomplete.
struct TarIndex {
  std::vector<ArchiveMember> members;  ///< Members that lie completely inside the given bytes.
  uint64_t end = 0;                    ///< Offset after the last member whose header could be read.
  bool damaged = false;                ///< Reading stopped at a header with a wrong checksum.
};

/// Lists the members of a tar archive without reading their contents. Stops at the first header that cannot be read.
TarIndex index_tar(const ByteSource& source, const std::string& path) {
  using Type = ArchiveMember::Type;
  ArchiveStream tar(source, kTarBlock, archive_read_support_format_tar);
  if (source.size < kTarBlock || !tar.is_open())
    fail(ErrorCode::kData, "expected a tar archive, found no valid header at the start of {}; download it again", path);
  TarIndex index;
  while (archive_entry* entry = tar.next()) {
    const auto offset = static_cast<uint64_t>(archive_filter_bytes(tar.get(), 0));
    const uint64_t size = std::min(static_cast<uint64_t>(archive_entry_size(entry)), uint64_t{1} << 62);
    if (archive_entry_sparse_count(entry) > 0)
      fail(ErrorCode::kData, "expected regular files in {}, found a sparse file; extract the archive first", path);
    index.end = offset + (size + kTarBlock - 1) / kTarBlock * kTarBlock;
    if (index.end > source.size) break;
    const char* name = archive_entry_pathname(entry);
    const char* hard_link = archive_entry_hardlink(entry);
    const char* symbolic_link = archive_entry_symlink(entry);
    if (!name) fail(ErrorCode::kData, "{} is corrupt: the member at byte {} has no readable name", path, offset);
    ArchiveMember member{.name = name, .type = Type::kOther, .offset = offset, .size = size};
    if (archive_entry_filetype(entry) == AE_IFREG) member.type = Type::kFile;
    if (archive_entry_filetype(entry) == AE_IFDIR) member.type = Type::kFolder;
    if (hard_link || symbolic_link) {
      member.type = hard_link ? Type::kHardLink : Type::kSymlink;
      member.target = hard_link ? hard_link : symbolic_link;
    }
    index.members.push_back(std::move(member));
  }
  index.damaged = tar.status() == ARCHIVE_RETRY;
  return index;
}

}  // namespace

bool is_zip(const ByteSource& source) {
  const std::string magic = bytes_at(source, 0, 4);
  return magic == "PK\3\4" || magic == "PK\5\6";
}

bool is_tar(const ByteSource& source) {
  return ArchiveStream(source, kFirstChunk, archive_read_support_format_tar, ArchiveStream::Filters::kCompression)
      .next();
}

void check_not_a_bomb(uint64_t unpacked, uint64_t packed, const std::string& path) {
  constexpr uint64_t kAlwaysAllowed = 256 << 20, kMaxRatio = 200;
  if (unpacked > kAlwaysAllowed && unpacked / kMaxRatio > packed)
    fail(ErrorCode::kData,
         "{} decompresses to more than {} times its size, like a decompression bomb; if you trust it, extract it first",
         path, kMaxRatio);
}

bool decompress_file(const ByteSource& source, const std::string& path,
                     const std::function<void(std::span<const std::byte>)>& take) {
  ArchiveStream raw(source, kFirstChunk, archive_read_support_format_raw, ArchiveStream::Filters::kCompression);
  const auto fail_corrupt = [&](const std::string& reason) {
    fail(ErrorCode::kData, "{} is truncated or corrupt: {}; download it again", path, reason);
  };
  if (!raw.next()) fail_corrupt(raw.error());
  if (archive_filter_count(raw.get()) == 1) return false;  // Only the pass-through filter: the file is not compressed.
  // gzip goes through zlib, because libarchive does not verify its CRC.
  const bool gzip = archive_filter_code(raw.get(), 0) == ARCHIVE_FILTER_GZIP;
  const std::unique_ptr<gzFile_s, decltype(&gzclose)> file(gzip ? gzopen(path.c_str(), "rbe") : nullptr, gzclose);
  if (gzip && !file) fail(ErrorCode::kData, "cannot read {}: {}", path, std::strerror(errno));
  std::vector<std::byte> block(kFirstChunk);
  uint64_t total = 0;
  while (true) {
    const int64_t count =
        gzip ? gzread(file.get(), block.data(), kFirstChunk) : archive_read_data(raw.get(), block.data(), block.size());
    int state = Z_OK;
    if (gzip) gzerror(file.get(), &state);
    if (state != Z_OK) fail_corrupt(state == Z_BUF_ERROR ? "its compressed data end early" : "its data are damaged");
    if (count < 0) fail_corrupt(raw.error());
    if (count == 0) return true;
    total += count;
    check_not_a_bomb(total, source.size, path);
    take(std::span(block).first(count));
  }
}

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
  size_t produced = 0;
  size_t consumed = 0;
  bool has_more = true;
  while (has_more) {
    // When the output is full, double it, but only up to the size that the decompressed headers declare.
    if (produced == unpacked.size()) {
      const uint64_t max_bytes = std::min(declared_size(unpacked), kMaxUnpacked);
      if (produced > max_bytes)
        fail(ErrorCode::kData,
             "{} decompresses to more than the {} bytes that its header declares: it is corrupt or not a dataset", path,
             max_bytes);
      unpacked.resize(std::min<uint64_t>(produced * 2, max_bytes + 1));  // the extra byte detects excess data
    }
    // zlib's sizes are 32-bit, so pass input and output in chunks.
    const size_t input_bytes = std::min<size_t>(bytes.size() - consumed, 1u << 30);
    const size_t output_bytes = std::min<size_t>(unpacked.size() - produced, 1u << 30);
    stream.next_in = reinterpret_cast<Bytef*>(const_cast<std::byte*>(bytes.data() + consumed));
    stream.avail_in = static_cast<uInt>(input_bytes);
    stream.next_out = reinterpret_cast<Bytef*>(unpacked.data() + produced);
    stream.avail_out = static_cast<uInt>(output_bytes);
    const int state = inflate(&stream, Z_NO_FLUSH);
    consumed += input_bytes - stream.avail_in;
    produced += output_bytes - stream.avail_out;
    if (state == Z_STREAM_END) {
      // A gzip file may consist of several streams; any other trailing data indicate corruption.
      has_more = is_gzip(bytes.subspan(consumed));
      if (!has_more && consumed != bytes.size())
        fail(ErrorCode::kData, "{} is corrupt: found {} extra bytes after its compressed data", path,
             bytes.size() - consumed);
      if (has_more) inflateReset(&stream);
    } else if (state == Z_BUF_ERROR || (state == Z_OK && consumed == bytes.size() && stream.avail_out > 0)) {
      fail(ErrorCode::kData, "{} is truncated: its compressed data end after {} bytes", path, bytes.size());
    } else if (state != Z_OK) {
      fail(ErrorCode::kData, "{} is corrupt: its compressed data are damaged near byte {}", path, consumed);
    }
  }
  unpacked.resize(produced);
  return unpacked;
}

FileContents::FileContents(const std::string& path, const DeclaredSize& declared_size)
    : mapping_(path), bytes_(mapping_.bytes()) {
  if (!is_gzip(bytes_)) return;
  unpacked_ = gunzip(bytes_, path, declared_size);
  bytes_ = unpacked_;
}

std::vector<ArchiveMember> list_tar(const ByteSource& source, const std::string& path) {
  TarIndex index = index_tar(source, path);
  if (index.damaged)
    fail(ErrorCode::kData, "{} is corrupt: the tar header at byte {} has a wrong checksum; download it again", path,
         index.end);
  if (index.end > source.size)
    fail(ErrorCode::kData, "{} is truncated: its last member ends outside the archive; download it again", path);
  // libarchive accepts an archive that is cut off between two members, which would silently drop images.
  if (bytes_at(source, index.end, kTarBlock) != std::string(kTarBlock, '\0'))
    fail(ErrorCode::kData,
         "{} is truncated or corrupt: it stops at byte {} without the zeros that end a tar archive; download it again",
         path, index.end);
  return std::move(index.members);
}

std::vector<TarMember> tar_members(std::span<const std::byte> bytes, const std::string& path) {
  std::vector<TarMember> files;
  for (const ArchiveMember& member : list_tar(memory_source(bytes), path))
    if (member.type == ArchiveMember::Type::kFile)
      files.push_back({member.name, bytes.subspan(member.offset, member.size)});
  return files;
}

uint64_t declared_tar_size(std::span<const std::byte> prefix, const std::string& path) {
  return index_tar(memory_source(prefix), path).end + kMaxPadding;
}

}  // namespace agon
