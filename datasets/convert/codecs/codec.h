#pragma once

// The interface between decode.h and the codecs, of which each reads one format. All but PNG and JPEG are in
// AGON_IMPORT, where those that need a large library are plugins.

#include <zlib.h>

#include <string_view>

#include "datasets/convert/codecs/decode.h"
#include "datasets/image/encode.h"

namespace agon {

/// Limits the pixels of one frame: 8192 x 8192.
constexpr int64_t kMaxFramePixels = 1 << 26;
/// Limits the values of an image with all its bands or slices.
constexpr int64_t kMaxStackValues = 1 << 28;
/// Limits the frames of one file.
constexpr int64_t kMaxFrames = 1 << 20;

/// Holds one call of read_image_header() or decode_frames(). A codec parses the header of file(), calls start(), and if
/// that returns true, calls emit() for each frame.
class DecodeJob {
 public:
  DecodeJob(std::string_view format, std::string_view file, const std::string& path, const FrameOptions& options,
            const std::function<void(Frame&)>* take)
      : format_(format), file_(file), path_(path), options_(options), take_(take) {}

  std::string_view file() const { return file_; }
  const std::string& path() const { return path_; }
  const FrameOptions& options() const { return options_; }
  /// Returns true if the caller wants the frames, not only the header.
  bool wants_frames() const { return take_ != nullptr; }
  /// Returns the header that start() was given, after orientation.
  const ImageHeader& header() const { return header_; }

  /// Checks and records the shape in which the frames are stored, and returns wants_frames(). Throws Error(kData) if it
  /// is too large.
  ///   max_pixels_per_byte  a generous bound on the format's compression ratio
  ///   orientation          EXIF orientation; values outside [2, 8] leave the frames as they are
  bool start(ImageHeader stored, int64_t max_pixels_per_byte, int orientation = 1);
  /// Applies the orientation to a frame and passes it to the caller.
  void emit(Frame frame) const;

  /// Throws Error(kData): the file is truncated or corrupt.
  [[noreturn]] void corrupt(std::string_view reason) const;
  /// Throws Error(kData): the file may be valid, but has a `feature` that cannot be decoded.
  [[noreturn]] void unsupported(std::string_view feature, std::string_view advice = "convert it to PNG") const;

 private:
  std::string_view format_;
  std::string_view file_;
  const std::string& path_;
  const FrameOptions& options_;
  const std::function<void(Frame&)>* take_;
  ImageHeader header_;
  int orientation_ = 1;
};

/// Lists the entry points of a codec. `abi` must stay the first member: open_plugin() checks it.
struct ImageCodec {
  const char* abi;
  void (*decode)(DecodeJob& job);
  /// Returns the library that decodes the format, such as "libtiff 4.5.0".
  std::string (*library)();
  /// Implements encode_image(); null if the format is only read.
  std::string (*encode)(const Raster& raster) = nullptr;
  /// Implements write_stack(); null if the format has no stacks.
  void (*write_stack)(const Raster& layout, const RasterParts& parts, AtomicFile& file) = nullptr;
};

/// Names the PluginEntry that returns a plugin's ImageCodec.
inline constexpr const char* kImageCodecEntry = "agon_image_codec";

extern const ImageCodec kPngCodec;
extern const ImageCodec kJpegCodec;

/// Returns the orientation in EXIF data, or else in an XMP packet, as Pillow does; 1 if neither has one.
int image_orientation(std::string_view exif, std::string_view xmp);

/// Converts pixels [n, 4] from CMYK to [n, 3] RGB in place, with Pillow's formula. `inverted`: 255 means no ink.
void cmyk_to_rgb(std::vector<uint8_t>& pixels, bool inverted);

/// Decompresses a gzip or zlib stream piece by piece.
class Inflater {
 public:
  explicit Inflater(std::string_view compressed);
  ~Inflater() { inflateEnd(&stream_); }
  Inflater(const Inflater&) = delete;
  Inflater& operator=(const Inflater&) = delete;

  /// Returns the next `size` bytes, or fewer if the stream ends or is corrupt. Memory grows only with the output.
  std::string read(size_t size);
  /// Returns true if the stream has ended with a correct checksum.
  bool finished() const { return status_ == Z_STREAM_END; }

 private:
  std::string_view input_;
  z_stream stream_{};
  int status_;
};

}  // namespace agon
