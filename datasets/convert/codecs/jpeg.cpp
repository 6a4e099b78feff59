// Decodes JPEG with libjpeg-turbo.
#include <csetjmp>
#include <cstdio>  // jpeglib.h needs it first

#include <jpeglib.h>

#include <jerror.h>  // after jpeglib.h, because its codes depend on JPEG_LIB_VERSION

#include "datasets/convert/codecs/codec.h"
#include "datasets/image/samples.h"

namespace agon {
namespace {

constexpr int64_t kMaxJpegPixelsPerByte = 1024;
constexpr int kMaxScans = 200;  // real progressive JPEGs have about ten
constexpr long kMaxJpegMemory = 1L << 30;
constexpr int kExifMarker = JPEG_APP0 + 1;  // also holds XMP
constexpr int kMultiPictureMarker = JPEG_APP0 + 2;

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

  /// Parses the header of `file` into `header`. Returns false if the file is corrupt; see message().
  /// libjpeg reports errors by longjmp, so no local object here may have a destructor.
  bool read_header(std::string_view file, ImageHeader* header) {
    if (setjmp(errors_.exit) != 0) return false;
    jpeg_create_decompress(&jpeg_);
    jpeg_.progress = &progress_;
    jpeg_.mem->max_memory_to_use = kMaxJpegMemory;
    jpeg_mem_src(&jpeg_, reinterpret_cast<const unsigned char*>(file.data()), file.size());
    jpeg_.client_data = this;
    for (const int marker : {kExifMarker, kMultiPictureMarker}) jpeg_set_marker_processor(&jpeg_, marker, on_marker);
    jpeg_read_header(&jpeg_, TRUE);
    header->height = jpeg_.image_height;
    header->width = jpeg_.image_width;
    header->channels = jpeg_.num_components >= 3 ? 3 : 1;
    header->reducible_from = file.size() - jpeg_.src->bytes_in_buffer;
    return true;
  }

  int orientation() const { return image_orientation(exif_, xmp_); }
  bool is_multi_picture() const { return multi_picture_; }

  /// Returns true for CMYK images, which libjpeg does not convert to RGB.
  bool is_cmyk() const { return jpeg_.num_components == 4; }

  /// Decodes the image into `pixels`, at 1 / `reduction` of its height and width. Returns false if the file is corrupt.
  bool read_rows(int reduction, std::vector<uint8_t>* pixels) {
    constexpr size_t kRows = 16;
    if (setjmp(errors_.exit) != 0) return false;
    jpeg_.out_color_space = is_cmyk() ? JCS_CMYK : jpeg_.num_components >= 3 ? JCS_RGB : JCS_GRAYSCALE;
    jpeg_.scale_denom = reduction;
    jpeg_start_decompress(&jpeg_);
    const size_t row_bytes = size_t{jpeg_.output_width} * jpeg_.output_components;
    pixels->reserve(jpeg_.output_height * row_bytes);
    while (jpeg_.output_scanline < jpeg_.output_height) {
      const size_t first = jpeg_.output_scanline, count = std::min(kRows, jpeg_.output_height - first);
      pixels->resize((first + count) * row_bytes);
      JSAMPROW rows[kRows];
      for (size_t i = 0; i < count; ++i) rows[i] = pixels->data() + (first + i) * row_bytes;
      jpeg_read_scanlines(&jpeg_, rows, static_cast<JDIMENSION>(count));
    }
    jpeg_finish_decompress(&jpeg_);
    return true;
  }

  const char* message() const { return errors_.message; }

 private:
  /// Records the EXIF, XMP or multi-picture data in the marker that libjpeg has reached, and skips the marker. This
  /// replaces jpeg_save_markers(), which takes quadratic time in the number of markers.
  static boolean on_marker(j_decompress_ptr jpeg) {
    auto* reader = static_cast<JpegReader*>(jpeg->client_data);
    const std::string_view rest(reinterpret_cast<const char*>(jpeg->src->next_input_byte), jpeg->src->bytes_in_buffer);
    const size_t length = std::max<size_t>(integer_at(rest, 0, 2, std::endian::big), 2);  // includes these two bytes
    const std::string_view data = rest.substr(std::min<size_t>(2, rest.size()), length - 2);
    if (reader->exif_.empty() && data.starts_with("Exif")) reader->exif_ = data;
    if (data.starts_with("http://ns.adobe.com/xap/")) reader->xmp_ = data;
    if (data.starts_with("MPF")) reader->multi_picture_ = true;
    jpeg->src->skip_input_data(jpeg, static_cast<long>(length));
    return TRUE;
  }

  std::string_view exif_;
  std::string_view xmp_;
  bool multi_picture_ = false;
  JpegErrors errors_{};
  jpeg_progress_mgr progress_{};
  jpeg_decompress_struct jpeg_{};
};

/// Implements ImageCodec::decode for JPEG. CMYK images are converted to RGB.
void decode_jpeg(DecodeJob& job) {
  JpegReader reader;
  ImageHeader header;
  if (!reader.read_header(job.file(), &header)) job.corrupt(reader.message());
  if (reader.is_multi_picture()) header.note = "only the primary image of a multi-picture JPEG (MPO) is read";
  if (!job.start(header, kMaxJpegPixelsPerByte, reader.orientation())) return;
  Frame frame;
  if (!reader.read_rows(job.options().reduction, &frame.pixels)) job.corrupt(reader.message());
  if (reader.is_cmyk()) cmyk_to_rgb(frame.pixels, /*inverted=*/true);  // Adobe's convention, which Pillow assumes too
  job.emit(std::move(frame));
}

}  // namespace

const ImageCodec kJpegCodec{.decode = decode_jpeg, .library = [] { return std::string("libjpeg-turbo"); }};

}  // namespace agon
