// Compiles the BMP and GIF decoders of stb_image, which conda-forge does not package.
#include <memory>

#include "datasets/convert/codecs/imported.h"

#ifdef AGON_HAS_STB
#define STB_IMAGE_IMPLEMENTATION
#define STB_IMAGE_STATIC
#define STBI_ONLY_BMP
#define STBI_ONLY_GIF
#define STBI_NO_STDIO
#define STBI_NO_LINEAR
#include <stb/stb_image.h>
#endif

namespace agon {

#ifdef AGON_HAS_STB

std::optional<std::string> stb_library() { return "stb_image"; }

std::vector<uint8_t> decode_with_stb(std::string_view file, const DecodeJob& job) {
  const ImageHeader& header = job.header();
  int width = 0, height = 0;
  const std::unique_ptr<stbi_uc, void (*)(void*)> pixels(
      stbi_load_from_memory(reinterpret_cast<const stbi_uc*>(file.data()), static_cast<int>(file.size()), &width,
                            &height, nullptr, static_cast<int>(header.channels)),
      stbi_image_free);
  if (!pixels) job.corrupt(stbi_failure_reason());
  if (width != header.width || height != header.height) job.corrupt("ambiguous header");
  return {pixels.get(), pixels.get() + header.height * header.width * header.channels};
}

#else

std::optional<std::string> stb_library() { return {}; }

std::vector<uint8_t> decode_with_stb(std::string_view, const DecodeJob& job) {
  job.unsupported("an encoding that needs stb_image",
                  "use the bundle or a build with libstb-dev, or convert it to PNG");
}

#endif

}  // namespace agon
