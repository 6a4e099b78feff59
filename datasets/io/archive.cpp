// Reads tar with libarchive, and gzip with zlib, which unlike libarchive verifies the stream's CRC. libarchive has no
// random access, so zip's central directory is parsed here, and libarchive decompresses one member at a time.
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

/// Throws Error(kData) if `packed` bytes decompress to implausibly many for a dataset.
void check_not_a_bomb(uint64_t unpacked, uint64_t packed, const std::string& path) {
  constexpr uint64_t kAlwaysAllowed = 256 << 20, kMaxRatio = 200;
  if (unpacked > kAlwaysAllowed && unpacked / kMaxRatio > packed)
    fail(ErrorCode::kData,
         "{} decompresses to more than {} times its size, like a decompression bomb; if you trust it, extract it first",
         path, kMaxRatio);
}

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

/// Returns the little-endian number in `width` bytes at `at`. Bytes beyond the end count as zeros.
uint64_t zip_number(std::string_view bytes, size_t at, size_t width) {
  uint64_t number = 0;
  for (size_t i = 0; i < width && at + i < bytes.size(); ++i)
    number |= uint64_t{static_cast<uint8_t>(bytes[at + i])} << (8 * i);
  return number;
}

/// Runs libarchive on a ByteSource.
class ArchiveStream {
 public:
  enum class Filters { kNone, kCompression };

  /// Starts reading `format` at `offset`, `block` bytes at a time.
  ArchiveStream(const ByteSource& source, uint64_t offset, size_t block, int (*format)(archive*),
                Filters filters = Filters::kNone)
      : source_(source), position_(offset), block_(block) {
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
  uint64_t position_;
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
  ArchiveStream tar(source, 0, kTarBlock, archive_read_support_format_tar);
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

/// Returns the central directory of a zip archive, and sets `count` to its number of entries.
std::string zip_directory(const ByteSource& source, const std::string& path, uint64_t& count) {
  constexpr uint64_t kEndRecord = 22, kLocator = 20, kEndRecord64 = 56, kMaxComment = 65535;
  const uint64_t tail_size = std::min(source.size, kLocator + kEndRecord + kMaxComment);
  const std::string tail = bytes_at(source, source.size - tail_size, tail_size);
  const size_t end = tail_size < kEndRecord ? std::string::npos : tail.rfind("PK\5\6", tail_size - kEndRecord);
  if (end == std::string::npos)
    fail(ErrorCode::kData, "{} is truncated or not a zip archive: it has no central directory; download it again",
         path);
  // Read the "end of central directory" record (APPNOTE 4.3.16). If a Zip64 locator precedes it, the 64-bit record that
  // the locator points to replaces its fields (4.3.14).
  uint64_t disk = zip_number(tail, end + 4, 2);
  uint64_t size = zip_number(tail, end + 12, 4);
  uint64_t offset = zip_number(tail, end + 16, 4);
  count = zip_number(tail, end + 10, 2);
  if (end >= kLocator && tail.compare(end - kLocator, 4, "PK\6\7") == 0) {
    const std::string record = bytes_at(source, zip_number(tail, end - kLocator + 8, 8), kEndRecord64);
    if (!record.starts_with("PK\6\6"))
      fail(ErrorCode::kData, "{} is corrupt: its Zip64 record is missing; download it again", path);
    disk = zip_number(record, 16, 4);
    count = zip_number(record, 32, 8);
    size = zip_number(record, 40, 8);
    offset = zip_number(record, 48, 8);
  }
  if (disk != 0) fail(ErrorCode::kData, "{} is one part of a split zip archive; extract the archive first", path);
  if (offset > source.size || size > source.size - offset)
    fail(ErrorCode::kData, "{} is corrupt: its central directory lies outside the file; download it again", path);
  return bytes_at(source, offset, size);
}

/// Replaces the 32-bit `fields` that have overflowed by their values from an entry's `extra` data.
void read_zip64_fields(std::string_view extra, std::initializer_list<uint64_t*> fields) {
  for (size_t at = 0; at + 4 <= extra.size(); at += 4 + zip_number(extra, at + 2, 2)) {
    constexpr uint64_t kZip64Id = 1;  // Each block of `extra` has a 16-bit ID, a 16-bit length, and its data.
    if (zip_number(extra, at, 2) != kZip64Id) continue;
    at += 4;
    for (uint64_t* field : fields) {
      if (*field != UINT32_MAX) continue;
      *field = zip_number(extra, at, 8);
      at += 8;
    }
    return;
  }
}

}  // namespace

bool is_zip(const ByteSource& source) {
  const std::string magic = bytes_at(source, 0, 4);
  return magic == "PK\3\4" || magic == "PK\5\6";
}

bool is_tar(const ByteSource& source) {
  return ArchiveStream(source, 0, kFirstChunk, archive_read_support_format_tar, ArchiveStream::Filters::kCompression)
      .next();
}

std::vector<ArchiveMember> list_zip(const ByteSource& source, const std::string& path) {
  constexpr size_t kEntry = 46;  // bytes of an entry's fixed fields, whose offsets are in APPNOTE 4.3.12
  uint64_t count = 0;
  uint64_t total_bytes = 0;
  const std::string directory = zip_directory(source, path, count);
  std::vector<ArchiveMember> members;
  std::string_view rest = directory;
  while (rest.starts_with("PK\1\2")) {
    const size_t name_bytes = zip_number(rest, 28, 2);
    const size_t extra_bytes = zip_number(rest, 30, 2);
    const size_t comment_bytes = zip_number(rest, 32, 2);
    if (rest.size() < kEntry + name_bytes + extra_bytes + comment_bytes) break;
    ArchiveMember member{.name = std::string(rest.substr(kEntry, name_bytes)),
                         .offset = zip_number(rest, 42, 4),
                         .size = zip_number(rest, 24, 4),
                         .crc = static_cast<uint32_t>(zip_number(rest, 16, 4)),
                         .compressed = zip_number(rest, 10, 2) != 0,
                         .encrypted = (zip_number(rest, 8, 2) & 1) != 0};
    uint64_t packed = zip_number(rest, 20, 4);
    read_zip64_fields(rest.substr(kEntry + name_bytes, extra_bytes), {&member.size, &packed, &member.offset});
    std::ranges::replace(member.name, '\\', '/');  // some Windows programs
    if (member.name.ends_with('/')) member.type = ArchiveMember::Type::kFolder;
    check_not_a_bomb(member.size, std::min(packed, source.size), path + "/" + member.name);
    total_bytes += member.size;
    check_not_a_bomb(total_bytes, source.size, path);  // The sum is checked too, because members may overlap.
    members.push_back(std::move(member));
    rest.remove_prefix(kEntry + name_bytes + extra_bytes + comment_bytes);
  }
  if (!rest.empty() || (members.size() - count) % 65536 != 0)  // old programs let the count wrap around
    fail(ErrorCode::kData, "{} is corrupt: expected {} entries in its central directory, found {}; download it again",
         path, count, members.size());
  return members;
}

void read_zip_member(const ByteSource& source, const ArchiveMember& member, std::span<std::byte> to,
                     const std::string& path) {
  constexpr size_t kHeader = 30;
  if (member.encrypted) fail(ErrorCode::kData, "{} is encrypted; extract the archive with its password first", path);
  const std::string header = bytes_at(source, member.offset, kHeader);
  if (!header.starts_with("PK\3\4"))
    fail(ErrorCode::kData, "{} is corrupt: its header in the archive is missing", path);
  if (member.compressed) {
    ArchiveStream zip(source, member.offset, std::clamp<size_t>(to.size(), 1024, kFirstChunk),
                      archive_read_support_format_zip_streamable);
    if (!zip.next() || archive_read_data(zip.get(), to.data(), to.size()) != std::ssize(to))
      fail(ErrorCode::kData, "cannot decompress {}: {}", path, zip.error());
  } else {
    // The contents follow the local header, its file name and its extra field.
    const uint64_t offset = member.offset + kHeader + zip_number(header, 26, 2) + zip_number(header, 28, 2);
    if (offset > source.size || member.size > source.size - offset)
      fail(ErrorCode::kData, "{} is truncated: it ends outside the archive", path);
    source.read(offset, to);
  }
  if (to.size() == member.size && crc32_z(0, reinterpret_cast<const Bytef*>(to.data()), to.size()) != member.crc)
    fail(ErrorCode::kData, "{} is corrupt: its CRC differs from the archive's", path);
}

bool decompress_file(const ByteSource& source, const std::string& path,
                     const std::function<void(std::span<const std::byte>)>& take) {
  ArchiveStream raw(source, 0, kFirstChunk, archive_read_support_format_raw, ArchiveStream::Filters::kCompression);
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
