// libFuzzer target: any bytes as an image file. The frames must agree with the header.
#include <cstddef>
#include <cstdint>
#include <cstdlib>

#include "datasets/convert/codecs/decode.h"
#include "kernels/error.h"

extern "C" int LLVMFuzzerInitialize(int*, char***) {
  agon::image_codecs();  // libFuzzer sees only the coverage of plugins that are loaded before it starts
  return 0;
}

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  constexpr int64_t kMaxPixels = 1 << 20;  // larger images only slow the search down
  const std::span bytes(reinterpret_cast<const std::byte*>(data), size);
  const agon::FrameOptions options{.slice_axis = static_cast<int>(size % 3)};
  try {
    const agon::ImageHeader header = agon::read_image_header(bytes, "fuzzed", options);
    if (header.frames * header.height * header.width > kMaxPixels) return 0;
    const auto samples = static_cast<size_t>(header.height * header.width * header.channels);
    int64_t frames = 0;
    agon::decode_frames(bytes, "fuzzed", options, [&](agon::Frame& frame) {
      if (frame.values.size() != (header.is_high_depth ? samples : 0) ||
          frame.pixels.size() != (header.is_high_depth ? 0 : samples))
        std::abort();
      ++frames;
    });
    if (frames != header.frames) std::abort();
  } catch (const agon::Error&) {
  }
  return 0;
}
