// libFuzzer target: any bytes as a PNG or JPEG image, decoded as it is, as gray and as RGB.
#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "datasets/image/image.h"
#include "kernels/error.h"

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  const std::span bytes(reinterpret_cast<const std::byte*>(data), size);
  for (const int64_t channels : {0, 1, 3}) {
    try {
      const agon::Image image = agon::decode_image(bytes, "fuzzed.png", channels);
      if (image.pixels.size() != static_cast<size_t>(image.height * image.width * image.channels)) std::abort();
      agon::center_crop_resize(image, 16);
    } catch (const agon::Error&) {
    }
  }
  return 0;
}
