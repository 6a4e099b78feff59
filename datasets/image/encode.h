#pragma once

#include <cstdint>
#include <string>

#include "datasets/image/codecs/samples.h"

namespace agon {

/// Holds the contents of an image file that is to be written.
struct Raster {
  int64_t frames = 1;  ///< pages of a TIFF file, slices of a NIfTI file, or frames of a WebP animation
  int64_t height = 0;
  int64_t width = 0;
  int64_t channels = 1;
  bool is_color = false;    ///< the channels are RGB, or RGB and alpha
  SampleType type;          ///< uint8, uint16, int16 or float32; PNG takes the first two, and WebP the first
  std::string samples;      ///< [frames, height, width, channels], in this machine's byte order
  std::string privacy;      ///< stored as text, except in WebP
  int64_t volumes = 1;      ///< NIfTI: equal parts of the frames, which become its fourth axis
  int slice_axis = 2;       ///< NIfTI: the axis along which the frames lie; see DecodeOptions
  bool compressed = false;  ///< NIfTI: gzip the file

  /// Returns the size of one row of a frame, in bytes.
  int64_t row_bytes() const { return width * channels * type.bits / 8; }
};

/// Returns the bytes of a file in the `format` "PNG", "TIFF", "NIfTI" or "WebP". Throws Error(kUsage) if this build
/// lacks the format or the format cannot hold `raster`, and Error(kRun) if its library fails.
std::string encode_image(const std::string& format, const Raster& raster);

}  // namespace agon
