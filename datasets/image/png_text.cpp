#include "datasets/image/png_text.h"

#include <zlib.h>

namespace agon {

std::string with_png_text(std::string png, const std::string& key, const std::string& text) {
  constexpr size_t kHeaderBytes = 33;  // the signature and the IHDR chunk
  const auto big_endian = [](uLong value) {
    return std::string{static_cast<char>(value >> 24), static_cast<char>(value >> 16), static_cast<char>(value >> 8),
                       static_cast<char>(value)};
  };
  const std::string chunk = "tEXt" + key + '\0' + text;
  const uLong crc = crc32(0, reinterpret_cast<const Bytef*>(chunk.data()), static_cast<uInt>(chunk.size()));
  return png.insert(kHeaderBytes, big_endian(chunk.size() - 4) + chunk + big_endian(crc));
}

}  // namespace agon
