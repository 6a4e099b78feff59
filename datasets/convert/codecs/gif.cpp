// Decodes the first image of a GIF file with stb_image. Datasets such as DRIVE and Carvana store their masks like this.
#include "datasets/convert/codecs/imported.h"

namespace agon {
namespace {

/// Implements ImageCodec::decode for GIF. Walks the blocks up to the end of the first image, to find the number of
/// channels and to check the length, because stb_image accepts truncated files.
void decode_gif(DecodeJob& job) {
  // The bytes that introduce blocks (GIF89a).
  constexpr size_t kImageDescriptor = 0x2c;
  constexpr size_t kExtension = 0x21;
  constexpr size_t kGraphicControlLabel = 0xf9;
  constexpr size_t kTrailer = 0x3b;
  const std::string_view file = job.file();
  const auto byte = [&](size_t at) -> size_t {
    if (at >= file.size()) job.corrupt("unexpected end of file");
    return static_cast<uint8_t>(file[at]);
  };
  const auto word = [&](size_t at) { return static_cast<int64_t>(byte(at) | byte(at + 1) << 8); };
  bool is_gray = true;
  bool is_transparent = false;
  // Returns the offset after the palette at `at`, whose presence and size are in `flags`. Updates is_gray.
  const auto after_palette = [&](size_t at, size_t flags) {
    for (size_t colors = flags & 0x80 ? 2 << (flags & 7) : 0; colors > 0; --colors, at += 3)
      is_gray &= byte(at) == byte(at + 1) && byte(at) == byte(at + 2);
    return at;
  };
  ImageHeader header{.height = word(8), .width = word(6)};
  size_t at = after_palette(13, byte(10));
  for (bool is_image = false; !is_image; ++at) {
    is_image = byte(at) == kImageDescriptor;
    if (is_image) {  // left, top, width, height, flags, an optional palette, and the LZW code size
      if (word(at + 1) + word(at + 3) > 0 || word(at + 5) != header.width || word(at + 7) != header.height)
        job.unsupported("a first image that does not fill the canvas");
      at = after_palette(at + 10, byte(at + 9)) + 1;
    } else {
      if (byte(at) != kExtension) job.corrupt("no image");
      if (byte(at + 1) == kGraphicControlLabel) is_transparent = byte(at + 3) & 1;
      at += 2;
    }
    while (byte(at) > 0) at += 1 + byte(at);  // Skip the data sub-blocks, each of which starts with its length.
  }
  if (byte(at) != kTrailer) header.note = "only the first image of a GIF animation is read";
  header.channels = (is_gray ? 1 : 3) + is_transparent;
  if (job.start(header, /*max_pixels_per_byte=*/4096)) job.emit({.pixels = decode_with_stb(file, job)});
}

}  // namespace

const ImageCodec kGifCodec{.decode = decode_gif, .library = [] { return stb_library().value_or("missing"); }};

}  // namespace agon
