// gzip through zlib, and just enough of tar (POSIX ustar) to look into a dataset's archive.
#include "datasets/formats/archive.h"

#include <zlib.h>

#include <algorithm>
#include <memory>
#include <optional>

#include "kernels/error.h"

namespace agon {
namespace {

constexpr size_t kFirstChunk = 1 << 16;
constexpr size_t kTarBlock = 512;
constexpr uint64_t kMaxPadding = 1 << 20;  // tar fills its last record with zeros

/// A fixed-width field of a tar header, up to its first NUL.
std::string text_field(std::span<const std::byte> header, size_t at, size_t width) {
  const auto* first = reinterpret_cast<const char*>(header.data()) + at;
  return std::string(first, strnlen(first, width));
}

/// An octal number; -1 when there is anything else in the field.
int64_t octal_field(std::span<const std::byte> header, size_t at, size_t width) {
  int64_t value = 0;
  bool ended = false;
  for (char c : text_field(header, at, width)) {
    if (c == ' ') {
      ended = value != 0;
    } else if (c < '0' || c > '7' || ended) {
      return -1;
    } else {
      value = value * 8 + (c - '0');
    }
  }
  return value;
}

/// Sum of the header's bytes with its own checksum field read as spaces.
int64_t header_sum(std::span<const std::byte> header) {
  int64_t sum = 8 * ' ';
  for (size_t i = 0; i < kTarBlock; ++i)
    if (i < 148 || i >= 156) sum += std::to_integer<int64_t>(header[i]);
  return sum;
}

/// The bytes of a tar member by its header, the `number`-th one; nothing for the zeros that end an archive.
std::optional<uint64_t> member_size(std::span<const std::byte> header, size_t number, const std::string& path) {
  if (std::all_of(header.begin(), header.end(), [](std::byte b) { return b == std::byte{0}; })) return std::nullopt;
  if (octal_field(header, 148, 8) != header_sum(header))
    fail(ErrorCode::kData, "{} is no tar archive or corrupt: the checksum of member {} is wrong", path, number);
  return static_cast<uint64_t>(octal_field(header, 124, 12));  // an absurd one is larger than any file
}

/// With the zeros behind a member.
uint64_t padded(uint64_t size) { return (size + kTarBlock - 1) / kTarBlock * kTarBlock; }

}  // namespace

bool is_gzip(std::span<const std::byte> bytes) {
  return bytes.size() >= 2 && bytes[0] == std::byte{0x1f} && bytes[1] == std::byte{0x8b};
}

std::vector<std::byte> gunzip(std::span<const std::byte> bytes, const std::string& path, const PromisedSize& promised) {
  z_stream stream{};
  constexpr int kGzipOnly = 16 + MAX_WBITS;
  if (inflateInit2(&stream, kGzipOnly) != Z_OK) fail(ErrorCode::kRun, "cannot start to unpack {}: out of memory", path);
  const std::unique_ptr<z_stream, int (*)(z_stream*)> closer(&stream, inflateEnd);

  std::vector<std::byte> unpacked(kFirstChunk);
  size_t size = 0, taken = 0;
  for (bool open = true; open;) {
    if (size == unpacked.size()) {
      const uint64_t max = std::min(promised(unpacked), kMaxUnpacked);
      if (size > max)
        fail(ErrorCode::kData, "{} unpacks to more than the {} bytes that it promises: it is corrupt or no data set",
             path, max);
      unpacked.resize(std::min<uint64_t>(size * 2, max + 1));  // the last one tells that there is more
    }
    // zlib counts in 32 bits, so that input and output are given in pieces.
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
      // A gzip file may be several streams in a row; anything else behind the end is damage.
      open = is_gzip(bytes.subspan(taken));
      if (!open && taken != bytes.size())
        fail(ErrorCode::kData, "{} goes on for {} bytes after its compressed data: it is corrupt", path,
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

FileContents::FileContents(const std::string& path, const PromisedSize& promised)
    : mapping_(path), bytes_(mapping_.bytes()) {
  if (!is_gzip(bytes_)) return;
  unpacked_ = gunzip(bytes_, path, promised);
  bytes_ = unpacked_;
}

std::vector<TarMember> tar_members(std::span<const std::byte> archive, const std::string& path) {
  std::vector<TarMember> members;
  while (archive.size() >= kTarBlock) {
    const auto header = archive.first(kTarBlock);
    const std::optional<uint64_t> size = member_size(header, members.size() + 1, path);
    if (!size) return members;
    archive = archive.subspan(kTarBlock);
    if (*size > archive.size())
      fail(ErrorCode::kData, "{} is truncated or corrupt: \"{}\" ends outside the archive", path,
           text_field(header, 0, 100));

    const auto type = std::to_integer<char>(header[156]);
    if (type == '0' || type == '\0') {
      const std::string prefix = text_field(header, 257, 5) == "ustar" ? text_field(header, 345, 155) : "";
      const std::string name = text_field(header, 0, 100);
      members.push_back({prefix.empty() ? name : prefix + "/" + name, archive.first(*size)});
    }
    archive = archive.subspan(std::min(padded(*size), archive.size()));
  }
  if (members.empty())
    fail(ErrorCode::kData, "expected a tar archive, found {} bytes without any file in {}", archive.size(), path);
  fail(ErrorCode::kData, "{} is truncated: it stops after member {} (\"{}\"), without the zeros that end a tar archive",
       path, members.size(), members.back().name);
}

uint64_t promised_tar_size(std::span<const std::byte> beginning, const std::string& path) {
  uint64_t at = 0;
  for (size_t number = 1; at + kTarBlock <= beginning.size(); ++number) {
    const std::optional<uint64_t> size = member_size(beginning.subspan(at, kTarBlock), number, path);
    if (!size) return at + kMaxPadding;
    at += kTarBlock + padded(std::min(*size, kMaxUnpacked));
  }
  return at + kTarBlock;
}

}  // namespace agon
