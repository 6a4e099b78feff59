// Decodes the first image of a GIF file with stb_image. Datasets such as DRIVE and Carvana store their masks like this.
#include "datasets/import/codecs/codecs.h"

namespace agon {
namespace {

void decode_gif(DecodeJob& job) {
  const std::string_view file = job.file();
  const auto byte = [&](size_t at) -> size_t {
    if (at >= file.size()) job.corrupt("unexpected end of file");
    return static_cast<uint8_t>(file[at]);
  };
  const auto word = [&](size_t at) { return static_cast<int64_t>(byte(at) | byte(at + 1) << 8); };
  bool is_gray = true, is_transparent = false;
  const auto after_palette = [&](size_t at, size_t flags) {
    for (size_t colors = flags & 0x80 ? 2 << (flags & 7) : 0; colors > 0; --colors, at += 3)
      is_gray &= byte(at) == byte(at + 1) && byte(at) == byte(at + 2);
    return at;
  };
  ImageHeader header{.height = word(8), .width = word(6)};
  size_t at = after_palette(13, byte(10));
  for (bool is_image = false; !is_image; ++at) {  // stb_image takes a truncated file for a whole one.
    is_image = byte(at) == 0x2c;
    if (!is_image && byte(at) != 0x21) job.corrupt("no image");
    if (is_image && (word(at + 1) + word(at + 3) > 0 || word(at + 5) != header.width || word(at + 7) != header.height))
      job.unsupported("a first image that does not fill the canvas");
    if (!is_image && byte(at + 1) == 0xf9) is_transparent = byte(at + 3) & 1;
    at = is_image ? after_palette(at + 10, byte(at + 9)) + 1 : at + 2;
    while (byte(at) > 0) at += 1 + byte(at);
  }
  if (byte(at) != 0x3b) header.note = "only the first image of a GIF animation is read";
  header.channels = (is_gray ? 1 : 3) + is_transparent;
  if (job.start(header, 4096)) job.emit({.pixels = decode_with_stb(file, job)});
}

}  // namespace

const ImageCodec kGifCodec{.decode = decode_gif, .library = [] { return stb_library().value_or("missing"); }};

}  // namespace agon
