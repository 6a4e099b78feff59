// Decodes images with libjpeg-turbo and libpng, which are hardened against corrupt files and report them.
#include <csetjmp>
#include <cstdio>  // jpeglib.h needs it first

#include <jerror.h>
#include <jpeglib.h>
#include <png.h>

#include <cstring>
#include <memory>

#include "datasets/image/image.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxPixels = 1 << 26;  // per image: 8192 x 8192
// Generous bounds on each format's compression ratio. A header that exceeds them is corrupt or malicious.
constexpr int64_t kMaxPngPixelsPerByte = 8192, kMaxJpegPixelsPerByte = 1024;
constexpr int kMaxScans = 200;  // real progressive JPEGs have about ten
constexpr long kMaxJpegMemory = 1L << 30;

using Bytes = std::span<const std::byte>;

bool starts_with(Bytes file, std::string_view magic) {
  return file.size() >= magic.size() && std::memcmp(file.data(), magic.data(), magic.size()) == 0;
}
bool is_png(Bytes file) { return starts_with(file, "\x89PNG\r\n\x1a\n"); }
bool is_jpeg(Bytes file) { return starts_with(file, "\xff\xd8\xff"); }

void check_size(int64_t height, int64_t width, int64_t pixels_per_byte, Bytes file, const std::string& path) {
  const bool sane = height > 0 && width > 0 && height <= kMaxPixels && width <= kMaxPixels;
  if (!sane || height * width > pixels_per_byte * static_cast<int64_t>(file.size()))
    fail(ErrorCode::kData, "{} claims to be {} x {} pixels in {} bytes, which is impossible: the file is corrupt", path,
         width, height, file.size());
  if (height * width > kMaxPixels)
    fail(ErrorCode::kData, "{} has {} x {} pixels, expected at most {} in total; resize it first", path, width, height,
         kMaxPixels);
}

/// Composites the image on white and drops the alpha channel. Blends without gamma correction, as browsers do.
void composite_on_white(Image& image) {
  const uint8_t* from = image.pixels.data();
  uint8_t* to = image.pixels.data();
  for (int64_t p = 0; p < image.height * image.width; ++p, from += image.channels + 1)
    for (int64_t c = 0, opacity = from[image.channels]; c < image.channels; ++c)
      *to++ = static_cast<uint8_t>((from[c] * opacity + 255 * (255 - opacity) + 127) / 255);
  image.pixels.resize(image.height * image.width * image.channels);
}

/// Reads a PNG's header and, with `decode`, its pixels. Uses libpng's simplified API, which does not longjmp.
Image read_png(Bytes file, const std::string& path, bool decode, int64_t channels) {
  png_image png{};
  png.version = PNG_IMAGE_VERSION;
  const std::unique_ptr<png_image, void (*)(png_imagep)> closer(&png, png_image_free);
  if (png_image_begin_read_from_memory(&png, file.data(), file.size()) == 0)
    fail(ErrorCode::kData, "the image {} is truncated or corrupt ({})", path, png.message);
  check_size(png.height, png.width, kMaxPngPixelsPerByte, file, path);
  const int64_t in_file = (png.format & PNG_FORMAT_FLAG_COLOR) != 0 ? 3 : 1;
  Image image{.height = png.height, .width = png.width, .channels = in_file, .pixels = {}};
  if (!decode) return image;
  if (channels != 0) image.channels = channels;

  const bool transparent = (png.format & PNG_FORMAT_FLAG_ALPHA) != 0;
  png.format = image.channels == 3 ? PNG_FORMAT_RGB : PNG_FORMAT_GRAY;
  if (transparent) png.format |= PNG_FORMAT_FLAG_ALPHA;
  png.flags |= PNG_IMAGE_FLAG_16BIT_sRGB;  // without a gamma chunk, treat 16-bit data as sRGB too
  image.pixels.resize(PNG_IMAGE_SIZE(png));
  if (png_image_finish_read(&png, nullptr, image.pixels.data(), 0, nullptr) == 0)
    fail(ErrorCode::kData, "the image {} is truncated or corrupt ({})", path, png.message);
  if (transparent) composite_on_white(image);
  return image;
}

/// Holds libjpeg's error state. Its error callback must not return, so it jumps back into JpegReader.
struct JpegErrors {
  jpeg_error_mgr callbacks;  // must be first: libjpeg's pointer to it is cast to JpegErrors*
  std::jmp_buf exit;
  char message[JMSG_LENGTH_MAX] = "";
};

[[noreturn]] void on_jpeg_error(j_common_ptr jpeg) {
  auto* errors = reinterpret_cast<JpegErrors*>(jpeg->err);
  errors->callbacks.format_message(jpeg, errors->message);
  std::longjmp(errors->exit, 1);
}

/// Turns warnings (level -1) about missing or corrupt data into errors. Stray bytes between markers and the nonstandard
/// header values of some cameras are harmless.
void on_jpeg_message(j_common_ptr jpeg, int level) {
  const int code = jpeg->err->msg_code;
  const bool harmless = code == JWRN_EXTRANEOUS_DATA || code == JWRN_NOT_SEQUENTIAL || code == JWRN_JFIF_MAJOR;
  if (level < 0 && !harmless) on_jpeg_error(jpeg);
}

/// Limits progressive scans: a small file can request thousands of passes over a large image.
void limit_scans(j_common_ptr jpeg) {
  if (jpeg->is_decompressor && reinterpret_cast<j_decompress_ptr>(jpeg)->input_scan_number > kMaxScans) {
    std::snprintf(reinterpret_cast<JpegErrors*>(jpeg->err)->message, JMSG_LENGTH_MAX, "more than %d scans", kMaxScans);
    std::longjmp(reinterpret_cast<JpegErrors*>(jpeg->err)->exit, 1);
  }
}

/// Decodes one JPEG file. Owns all resources that a longjmp out of libjpeg would leak.
class JpegReader {
 public:
  JpegReader() {
    jpeg_.err = jpeg_std_error(&errors_.callbacks);
    errors_.callbacks.error_exit = on_jpeg_error;
    errors_.callbacks.emit_message = on_jpeg_message;
    progress_.progress_monitor = limit_scans;
  }
  ~JpegReader() { jpeg_destroy_decompress(&jpeg_); }
  JpegReader(const JpegReader&) = delete;
  JpegReader& operator=(const JpegReader&) = delete;

  /// Returns false if the file is corrupt; see message(). Because of longjmp, no local object may have a destructor.
  bool read_header(Bytes file, Image* image) {
    if (setjmp(errors_.exit) != 0) return false;
    jpeg_create_decompress(&jpeg_);
    jpeg_.progress = &progress_;
    jpeg_.mem->max_memory_to_use = kMaxJpegMemory;
    jpeg_mem_src(&jpeg_, reinterpret_cast<const unsigned char*>(file.data()), file.size());
    jpeg_read_header(&jpeg_, TRUE);
    image->height = jpeg_.image_height;
    image->width = jpeg_.image_width;
    image->channels = jpeg_.num_components >= 3 ? 3 : 1;
    return true;
  }

  /// Returns true for CMYK images, which libjpeg does not convert to RGB.
  bool is_cmyk() const { return jpeg_.num_components == 4; }
  bool is_cmyk_inverted() const { return jpeg_.saw_Adobe_marker != 0; }

  /// Fills image->pixels, which must have its size already.
  bool read_pixels(Image* image) {
    if (setjmp(errors_.exit) != 0) return false;
    jpeg_.out_color_space = is_cmyk() ? JCS_CMYK : image->channels == 3 ? JCS_RGB : JCS_GRAYSCALE;
    jpeg_start_decompress(&jpeg_);
    while (jpeg_.output_scanline < jpeg_.output_height) {
      JSAMPROW row = image->pixels.data() + int64_t{jpeg_.output_scanline} * image->width * image->channels;
      jpeg_read_scanlines(&jpeg_, &row, 1);
    }
    jpeg_finish_decompress(&jpeg_);
    return true;
  }

  const char* message() const { return errors_.message; }

 private:
  JpegErrors errors_{};
  jpeg_progress_mgr progress_{};
  jpeg_decompress_struct jpeg_{};
};

/// Converts CMYK to RGB or gray.
void convert_cmyk(Image& image, int64_t channels, bool inverted) {
  uint8_t* to = image.pixels.data();
  for (size_t i = 0; i < image.pixels.size(); i += 4) {
    int light[4];
    for (size_t c = 0; c < 4; ++c) light[c] = inverted ? image.pixels[i + c] : 255 - image.pixels[i + c];
    for (int c = 0; c < 3; ++c) light[c] = (light[c] * light[3] + 127) / 255;
    if (channels == 1) light[0] = gray_of(light[0], light[1], light[2]);
    for (int64_t c = 0; c < channels; ++c) *to++ = static_cast<uint8_t>(light[c]);
  }
  image.channels = channels;
  image.pixels.resize(image.height * image.width * channels);
}

Image read_jpeg(Bytes file, const std::string& path, bool decode, int64_t channels) {
  Image image;
  JpegReader reader;
  if (!reader.read_header(file, &image))
    fail(ErrorCode::kData, "the image {} is truncated or corrupt ({})", path, reader.message());
  check_size(image.height, image.width, kMaxJpegPixelsPerByte, file, path);
  if (!decode) return image;
  if (channels != 0) image.channels = channels;
  const int64_t wanted = image.channels;
  if (reader.is_cmyk()) image.channels = 4;
  image.pixels.resize(image.height * image.width * image.channels);
  if (!reader.read_pixels(&image))
    fail(ErrorCode::kData, "the image {} is truncated or corrupt ({})", path, reader.message());
  if (reader.is_cmyk()) convert_cmyk(image, wanted, reader.is_cmyk_inverted());
  return image;
}

Image read_image(Bytes file, const std::string& path, bool decode, int64_t channels) {
  if (is_png(file)) return read_png(file, path, decode, channels);
  if (is_jpeg(file)) return read_jpeg(file, path, decode, channels);
  fail(ErrorCode::kData, "expected a PNG or JPEG image, found something else in {}", path);
}

}  // namespace

Image image_header(Bytes file, const std::string& path) { return read_image(file, path, /*decode=*/false, 0); }

Image decode_image(Bytes file, const std::string& path, int64_t channels) {
  return read_image(file, path, /*decode=*/true, channels);
}

}  // namespace agon
