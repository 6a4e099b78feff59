// Reads and writes WebP with libwebp, including all frames of an animation.
#include <webp/decode.h>
#include <webp/demux.h>
#include <webp/encode.h>
#include <webp/mux.h>

#include <cstring>
#include <memory>

#include "datasets/convert/codecs/codec.h"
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

/// Implements ImageCodec::decode for WebP. A still image is decoded as an animation with one frame.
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

/// Returns the bytes of a lossless, looping WebP animation of the frames of `raster`, marked with kGeneratedSignature.
std::string encode(const Raster& raster) {
  constexpr int kMillisecondsPerFrame = 50;
  const auto height = static_cast<int>(raster.height), width = static_cast<int>(raster.width);
  const std::unique_ptr<WebPAnimEncoder, decltype(&WebPAnimEncoderDelete)> encoder(
      WebPAnimEncoderNew(width, height, nullptr), WebPAnimEncoderDelete);
  WebPConfig config;
  bool success = encoder && WebPConfigInit(&config) && WebPConfigLosslessPreset(&config, 3);
  std::vector<uint32_t> argb(raster.height * raster.width);
  const auto* from = reinterpret_cast<const uint8_t*>(raster.samples.data());
  int timestamp = 0;
  for (int64_t frame = 0; success && frame < raster.frames; ++frame, timestamp += kMillisecondsPerFrame) {
    for (uint32_t& pixel : argb) {
      // Pack the pixel as 0xAARRGGBB. Gray is repeated for all three colors.
      pixel = raster.channels == 4 ? from[3] : 255;
      for (int c = 0; c < 3; ++c) pixel = pixel << 8 | from[raster.channels > 1 ? c : 0];
      from += raster.channels;
    }
    WebPPicture picture{.use_argb = 1, .width = width, .height = height, .argb = argb.data(), .argb_stride = width};
    success = WebPAnimEncoderAdd(encoder.get(), &picture, timestamp, &config);
  }
  WebPData data{};
  if (!success || !WebPAnimEncoderAdd(encoder.get(), nullptr, timestamp, nullptr) ||
      !WebPAnimEncoderAssemble(encoder.get(), &data))
    fail(ErrorCode::kRun, "cannot encode a WebP file: {}", encoder ? WebPAnimEncoderGetError(encoder.get()) : "");
  const std::unique_ptr<WebPMux, decltype(&WebPMuxDelete)> mux(WebPMuxCreate(&data, /*copy_data=*/1), WebPMuxDelete);
  WebPDataClear(&data);
  const WebPData signature{reinterpret_cast<const uint8_t*>(kGeneratedSignature), std::strlen(kGeneratedSignature)};
  if (WebPMuxSetChunk(mux.get(), "ISFT", &signature, /*copy_data=*/0) != WEBP_MUX_OK ||  // RIFF's tag for the software
      WebPMuxAssemble(mux.get(), &data) != WEBP_MUX_OK)
    fail(ErrorCode::kRun, "cannot add metadata to a WebP file");
  const std::string file(reinterpret_cast<const char*>(data.bytes), data.size);
  WebPDataClear(&data);
  return file;
}

std::string library() {
  const int version = WebPGetDecoderVersion();
  return fmt::format("libwebp {}.{}.{}", version >> 16, version >> 8 & 255, version & 255);
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_image_codec() {
  static const agon::ImageCodec codec{AGON_PLUGIN_ABI, agon::decode, agon::library, agon::encode};
  return &codec;
}
