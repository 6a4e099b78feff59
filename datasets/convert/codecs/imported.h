// The codecs of the formats other than PNG and JPEG.
#pragma once

#include "datasets/convert/codecs/codec.h"

namespace agon {

extern const ImageCodec kBmpCodec;
extern const ImageCodec kGifCodec;
extern const ImageCodec kPnmCodec;

/// Returns the codec of an image_format(), opening its plugin on first use. Returns null and sets `reason` if that
/// fails. Thread-safe.
const ImageCodec* open_imported_codec(const std::string& format, std::string& reason);

/// Returns the name and version of stb_image, or nothing if this build lacks it.
std::optional<std::string> stb_library();
/// Decodes a BMP or GIF `file` with stb_image into job.header()'s shape. The caller must have checked the file's
/// length, which stb_image does not.
std::vector<uint8_t> decode_with_stb(std::string_view file, const DecodeJob& job);

}  // namespace agon
