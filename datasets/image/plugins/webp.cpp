// Decodes WebP with libwebp, including all frames of an animation.
#include <webp/decode.h>
#include <webp/demux.h>

#include <memory>

#include "datasets/image/codecs/codec.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxStillPixelsPerByte = 1 << 22;  // a constant image of any size takes a few dozen bytes
constexpr int64_t kMaxAnimatedPixelsPerByte = 1 << 16;

std::string_view find_chunk(const WebPDemuxer* demuxer, const char* name) {
  WebPChunkIterator chunk;
  if (!WebPDemuxGetChunk(demuxer, name, 1, &chunk)) return {};
  const std::string_view contents(reinterpret_cast<const char*>(chunk.chunk.bytes), chunk.chunk.size);
  WebPDemuxReleaseChunkIterator(&chunk);
  return contents;
}

void decode(DecodeJob& job) {
  const WebPData data{reinterpret_cast<const uint8_t*>(job.file().data()), job.file().size()};
  const std::unique_ptr<WebPDemuxer, decltype(&WebPDemuxDelete)> demuxer(WebPDemux(&data), WebPDemuxDelete);
  if (!demuxer) job.corrupt("invalid or incomplete WebP chunks");
  const ImageHeader header{.frames = WebPDemuxGetI(demuxer.get(), WEBP_FF_FRAME_COUNT),
                           .height = WebPDemuxGetI(demuxer.get(), WEBP_FF_CANVAS_HEIGHT),
                           .width = WebPDemuxGetI(demuxer.get(), WEBP_FF_CANVAS_WIDTH),
                           .channels = WebPDemuxGetI(demuxer.get(), WEBP_FF_FORMAT_FLAGS) & ALPHA_FLAG ? 4 : 3};
  const int orientation = image_orientation(find_chunk(demuxer.get(), "EXIF"), find_chunk(demuxer.get(), "XMP "));
  if (!job.start(header, header.frames > 1 ? kMaxAnimatedPixelsPerByte : kMaxStillPixelsPerByte, orientation)) return;

  const std::unique_ptr<WebPAnimDecoder, decltype(&WebPAnimDecoderDelete)> decoder(WebPAnimDecoderNew(&data, nullptr),
                                                                                   WebPAnimDecoderDelete);
  for (int64_t i = 0; i < header.frames; ++i) {
    uint8_t* rgba = nullptr;
    int timestamp = 0;
    if (!decoder || !WebPAnimDecoderGetNext(decoder.get(), &rgba, &timestamp)) job.corrupt("invalid WebP bitstream");
    std::vector<uint8_t> pixels(header.height * header.width * header.channels);
    for (size_t at = 0; at < pixels.size(); at += header.channels, rgba += 4)
      for (int64_t c = 0; c < header.channels; ++c) pixels[at + c] = rgba[c];
    job.emit({.pixels = std::move(pixels)});
  }
}

std::string library() {
  const int version = WebPGetDecoderVersion();
  return fmt::format("libwebp {}.{}.{}", version >> 16, version >> 8 & 255, version & 255);
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_image_codec() {
  static const agon::ImageCodec codec{AGON_PLUGIN_ABI, agon::decode, agon::library};
  return &codec;
}
