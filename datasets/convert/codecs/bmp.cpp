// Decodes BMP. stb_image decodes true color. Palettes are looked up here: stb_image lacks run-length encoding, and
// returns uninitialized memory for indices beyond the palette.
#include <array>

#include "datasets/convert/codecs/imported.h"
#include "datasets/image/samples.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxRlePixelsPerByte = 8192;

/// Holds the headers of a BMP file.
struct Bmp {
  enum Compression { kNone, kRle8, kRle4, kBitFields };
  int64_t height = 0;
  int64_t width = 0;
  bool top_down = false;
  int bits = 0;
  uint64_t compression = kNone;
  std::array<uint32_t, 4> masks{};              ///< red, green, blue, alpha; for 16 and 32 bits
  std::vector<std::array<uint8_t, 3>> palette;  ///< RGB; for up to 8 bits
  bool gray = false;                            ///< the palette has no colors
  std::string_view data;                        ///< the rest of the file, from the first pixel

  bool is_rle() const { return compression == kRle8 || compression == kRle4; }
  bool is_indexed() const { return bits == 1 || bits == 2 || bits == 4 || bits == 8; }
  int64_t row_bytes() const { return (width * bits + 31) / 32 * 4; }
};

constexpr uint64_t kBmpFileHeaderBytes = 14;  // before the info header, whose size tells its version
constexpr uint64_t kBmpOs2InfoBytes = 12;

/// Returns true if the compression of `bmp` is known, and suits its bits per pixel.
bool has_supported_encoding(const Bmp& bmp) {
  const bool masked = bmp.bits == 16 || bmp.bits == 32;
  switch (bmp.compression) {
    case Bmp::kNone:
      return bmp.is_indexed() || masked || bmp.bits == 24;
    case Bmp::kRle8:
      return bmp.bits == 8;
    case Bmp::kRle4:
      return bmp.bits == 4;
    case Bmp::kBitFields:
      return masked;
    default:
      return false;
  }
}

/// Sets bmp.masks, which select the bits of each color in a pixel, from the file or to the defaults. Throws
/// Error(kData) if a mask is not contiguous or has more than 8 bits.
void read_bmp_bit_fields(Bmp& bmp, uint64_t info_bytes, const DecodeJob& job) {
  bmp.masks =
      bmp.bits == 16 ? std::array<uint32_t, 4>{0x7c00, 0x3e0, 0x1f} : std::array<uint32_t, 4>{0xff0000, 0xff00, 0xff};
  if (bmp.compression == Bmp::kBitFields)
    for (int c = 0; c < (info_bytes >= 56 ? 4 : 3); ++c)
      bmp.masks[c] = static_cast<uint32_t>(integer_at(job.file(), 54 + 4 * c, 4));
  for (const uint32_t mask : bmp.masks) {
    if (mask == 0) continue;
    const uint32_t field = mask >> std::countr_zero(mask);
    if (field > 255 || !std::has_single_bit(field + 1))
      job.unsupported("bit fields that are not contiguous or have more than 8 bits");
  }
}

/// Sets bmp.palette and bmp.gray. Returns the `offset` of the pixels, corrected if it leaves no room for the palette.
uint64_t read_bmp_palette(Bmp& bmp, std::string_view file, uint64_t info_bytes, uint64_t offset) {
  const uint64_t headers_end = kBmpFileHeaderBytes + info_bytes;
  const uint64_t declared = info_bytes >= 40 ? integer_at(file, 46, 4) : 0;
  const uint64_t entry_bytes = info_bytes == kBmpOs2InfoBytes ? 3 : 4;
  const uint64_t colors = declared != 0 ? declared : uint64_t{1} << bmp.bits;
  if (offset == headers_end) offset += colors * entry_bytes;  // some programs do not count the palette
  bmp.gray = true;
  for (uint64_t i = 0; i < std::min<uint64_t>(colors, 256) && headers_end + (i + 1) * entry_bytes <= offset; ++i) {
    auto& color = bmp.palette.emplace_back();
    for (int c = 0; c < 3; ++c)
      color[c] = static_cast<uint8_t>(integer_at(file, headers_end + i * entry_bytes + 2 - c, 1));
    bmp.gray = bmp.gray && color[0] == color[1] && color[1] == color[2];
  }
  return offset;
}

/// Parses the file header, the info header and the palette. The offsets are those of BITMAPINFOHEADER, or of OS/2's
/// BITMAPCOREHEADER, which has 16-bit sizes. Throws Error(kData) if the file is corrupt or its encoding unsupported.
Bmp read_bmp_headers(const DecodeJob& job) {
  const std::string_view file = job.file();
  const uint64_t info_bytes = integer_at(file, kBmpFileHeaderBytes, 4);
  const bool os2 = info_bytes == kBmpOs2InfoBytes;
  Bmp bmp;
  bmp.width = os2 ? static_cast<int32_t>(integer_at(file, 18, 2)) : static_cast<int32_t>(integer_at(file, 18, 4));
  bmp.height = os2 ? static_cast<int32_t>(integer_at(file, 20, 2)) : static_cast<int32_t>(integer_at(file, 22, 4));
  bmp.top_down = bmp.height < 0;
  bmp.height = std::abs(bmp.height);
  bmp.bits = static_cast<int>(integer_at(file, os2 ? 24 : 28, 2));
  if (info_bytes >= 40) bmp.compression = integer_at(file, 30, 4);
  if (!has_supported_encoding(bmp))
    job.unsupported(fmt::format("{} bits per pixel and compression {}", bmp.bits, bmp.compression));
  read_bmp_bit_fields(bmp, info_bytes, job);

  uint64_t offset = integer_at(file, 10, 4);
  if (bmp.is_indexed()) offset = read_bmp_palette(bmp, file, info_bytes, offset);
  if (offset < kBmpFileHeaderBytes + info_bytes || offset >= file.size())
    job.corrupt("the pixels start outside the file");
  bmp.data = file.substr(offset);
  return bmp;
}

/// Returns the palette indices [height, width] of run-length encoded data. Pixels that the data skip have index 0.
std::vector<uint8_t> expand_bmp_runs(const Bmp& bmp, const DecodeJob& job) {
  std::vector<uint8_t> indices(bmp.height * bmp.width);
  size_t at = 0;
  int64_t x = 0, y = 0;
  const auto next = [&]() -> int {
    if (at >= bmp.data.size()) job.corrupt("unexpected end of file");
    return static_cast<uint8_t>(bmp.data[at++]);
  };
  // Writes pixel `i` of a run. With 4 bits per pixel, the high and the low half of `byte` alternate.
  const auto put = [&](int byte, int i) {
    if (x >= bmp.width + 8) job.corrupt("a run exceeds its row");  // some programs also encode the padding
    const int nibble = i % 2 == 0 ? byte >> 4 : byte & 15;
    if (x < bmp.width) indices[y * bmp.width + x] = static_cast<uint8_t>(bmp.bits == 8 ? byte : nibble);
    ++x;
  };
  enum Escape { kEndOfRow, kEndOfImage, kMove };
  while (y < bmp.height && !(y == bmp.height - 1 && x >= bmp.width)) {
    // Each code has two bytes: a run of `count` pixels of `value`, or if `count` is 0, an escape.
    const int count = next();
    const int value = next();
    if (count > 0) {
      for (int i = 0; i < count; ++i) put(value, i);
    } else if (value == kEndOfRow) {
      x = 0;
      ++y;
    } else if (value == kEndOfImage) {
      break;
    } else if (value == kMove) {
      x += next();
      y += next();
    } else {  // `value` literal pixels, padded to 16 bits
      for (int i = 0, byte = 0; i < value; ++i) {
        if (bmp.bits == 8 || i % 2 == 0) byte = next();
        put(byte, i);
      }
      at += at % 2;
    }
  }
  return indices;
}

/// Returns the pixels [height, width, channels] of a BMP with a palette, top row first.
std::vector<uint8_t> decode_indexed_bmp(const Bmp& bmp, const DecodeJob& job) {
  const std::vector<uint8_t> expanded = bmp.is_rle() ? expand_bmp_runs(bmp, job) : std::vector<uint8_t>();
  const int64_t channels = job.header().channels;
  std::vector<uint8_t> pixels(bmp.height * bmp.width * channels);
  for (int64_t y = 0; y < bmp.height; ++y) {
    uint8_t* row = &pixels[(bmp.top_down ? y : bmp.height - 1 - y) * bmp.width * channels];
    const auto look_up = [&](int64_t x, double index) {
      if (static_cast<size_t>(index) >= bmp.palette.size()) job.corrupt("a color is missing from the palette");
      std::copy_n(bmp.palette[static_cast<size_t>(index)].begin(), channels, row + x * channels);
    };
    if (bmp.is_rle())
      for_each_sample(&expanded[y * bmp.width], {.bits = 8}, bmp.width, look_up);
    else
      for_each_sample(&bmp.data[y * bmp.row_bytes()], {.bits = bmp.bits}, bmp.width, look_up);
  }
  return pixels;
}

/// Returns the pixels [height, width, channels] of a BMP with 16, 24 or 32 bits per pixel, decoded by stb_image.
std::vector<uint8_t> decode_true_color_bmp(const Bmp& bmp, const DecodeJob& job) {
  // stb_image misreads several variants of the header, so it gets the pixels behind a plain BITMAPV4HEADER.
  constexpr uint32_t kInfoBytes = 108, kOffset = 14 + kInfoBytes;
  const auto bits = static_cast<uint32_t>(bmp.bits);
  const uint32_t fields[] = {0,        // file size, which is not read
                             0,        // reserved
                             kOffset,  // of the pixels
                             kInfoBytes,
                             static_cast<uint32_t>(bmp.width),
                             static_cast<uint32_t>(bmp.top_down ? -bmp.height : bmp.height),
                             1 | bits << 16,  // one plane, and the bits per pixel
                             bits == 24 ? Bmp::kNone : Bmp::kBitFields};
  std::string file = "BM" + std::string(kOffset - 2, '\0');
  std::memcpy(&file[2], fields, sizeof fields);
  std::memcpy(&file[54], bmp.masks.data(), sizeof bmp.masks);
  file += bmp.data.substr(0, bmp.height * bmp.row_bytes());
  std::vector<uint8_t> pixels = decode_with_stb(file, job);

  // stb_image widens fields of fewer than 8 bits by repeating them; Pillow multiplies.
  const int64_t channels = job.header().channels;
  for (int64_t c = 0; c < channels; ++c)
    if (const int field = std::popcount(bmp.masks[c]); field < 8)
      for (size_t i = c; i < pixels.size(); i += channels)
        pixels[i] = static_cast<uint8_t>((pixels[i] >> (8 - field)) * 255 / ((1 << field) - 1));
  return pixels;
}

/// Implements ImageCodec::decode for BMP.
void decode_bmp(DecodeJob& job) {
  const Bmp bmp = read_bmp_headers(job);
  const bool has_alpha = bmp.masks[3] != 0;
  const int64_t color_channels = has_alpha ? 4 : 3;
  const int64_t channels = bmp.gray ? 1 : color_channels;
  if (!job.start({.height = bmp.height, .width = bmp.width, .channels = channels},
                 bmp.is_rle() ? kMaxRlePixelsPerByte : 8))
    return;
  // The last row need not be padded.
  if (!bmp.is_rle() && std::ssize(bmp.data) < (bmp.height - 1) * bmp.row_bytes() + (bmp.width * bmp.bits + 7) / 8)
    job.corrupt("unexpected end of file");
  job.emit({.pixels = bmp.bits <= 8 ? decode_indexed_bmp(bmp, job) : decode_true_color_bmp(bmp, job)});
}

}  // namespace

const ImageCodec kBmpCodec{.decode = decode_bmp, .library = [] {
                             return stb_library().value_or("with a palette only: stb_image was not found");
                           }};

}  // namespace agon
