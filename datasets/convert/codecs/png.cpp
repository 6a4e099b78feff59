// Decodes PNG with libpng. Ancillary chunks other than tRNS, and so gamma and color profiles, do not affect the pixels.
#include <png.h>

#include <charconv>
#include <cstdio>

#include "datasets/convert/codecs/codec.h"
#include "datasets/image/samples.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxPngPixelsPerByte = 8192;
constexpr size_t kMaxPngText = 1 << 18;  // bytes; EXIF data have at most 64 KiB, or twice that in hexadecimal

/// Holds what matters in the ancillary chunks of a PNG file.
struct PngMetadata {
  std::string exif;
  std::string_view xmp;
  bool animated = false;
};

/// Decodes the text of ImageMagick's raw profiles: "\nexif\n  LENGTH\n", then lines of hexadecimal digits.
std::string from_raw_profile(std::string_view text) {
  for (int line = 0; line < 3; ++line) text.remove_prefix(text.find('\n') + 1);
  std::string bytes;
  for (size_t i = 0; i + 1 < text.size(); ++i)
    if (uint8_t byte = 0; std::from_chars(&text[i], &text[i] + 2, byte, 16).ec == std::errc()) {
      bytes.push_back(static_cast<char>(byte));
      ++i;
    }
  return bytes;
}

/// Finds the EXIF data, the XMP packet and signs of animation among the chunks of a PNG file. The chunks are parsed
/// here because libpng would have to decode the pixels to reach those that follow them.
PngMetadata read_png_metadata(std::string_view file) {
  constexpr std::string_view kRawProfile("Raw profile type exif\0", 22);
  PngMetadata metadata;
  std::string_view profile, compressed_profile;
  // After the 8-byte signature, each chunk has a length, a type, its data and a CRC. All but the data have 4 bytes.
  for (size_t at = 8; at + 12 <= file.size();) {
    const std::string_view type = file.substr(at + 4, 4);
    const std::string_view data = file.substr(at + 8, integer_at(file, at, 4, std::endian::big));
    if (type == "IEND") break;
    if (type == "eXIf") metadata.exif = data.substr(0, kMaxPngText);
    if (type == "fdAT") metadata.animated = true;
    if ((type == "iTXt" || type == "tEXt") && data.starts_with("XML:com.adobe.xmp")) metadata.xmp = data;
    if (type == "tEXt" && data.starts_with(kRawProfile)) profile = data.substr(kRawProfile.size());
    if (type == "zTXt" && data.starts_with(kRawProfile) && data.size() > kRawProfile.size())
      compressed_profile = data.substr(kRawProfile.size() + 1);
    at += data.size() + 12;
  }
  if (metadata.exif.empty() && !compressed_profile.empty())
    metadata.exif = from_raw_profile(Inflater(compressed_profile).read(kMaxPngText));
  if (metadata.exif.empty()) metadata.exif = from_raw_profile(profile.substr(0, kMaxPngText));
  return metadata;
}

/// Decodes one PNG file. Owns all resources that a longjmp out of libpng would leak.
class PngReader {
 public:
  explicit PngReader(std::string_view file)
      : rest_(file),
        png_(png_create_read_struct(PNG_LIBPNG_VER_STRING, this, on_error, [](png_structp, png_const_charp) {})),
        info_(png_create_info_struct(png_)) {
    if (!info_) throw std::bad_alloc();
  }
  ~PngReader() { png_destroy_read_struct(&png_, &info_, nullptr); }
  PngReader(const PngReader&) = delete;
  PngReader& operator=(const PngReader&) = delete;

  /// Parses the file's header into `header`. Returns false if the file is corrupt; see message().
  /// libpng reports errors by longjmp, so no local object here may have a destructor.
  bool read_header(ImageHeader* header) {
    if (setjmp(png_jmpbuf(png_)) != 0) return false;
    png_set_read_fn(png_, this, read);
    png_set_keep_unknown_chunks(png_, PNG_HANDLE_CHUNK_NEVER, nullptr, -1);  // skips all ancillary chunks but tRNS
    png_read_info(png_, info_);
    png_set_expand(png_);  // palette to RGB, tRNS to alpha, and 1, 2 or 4 bits to 8
    png_set_swap(png_);    // 16 bits to little-endian
    passes_ = png_set_interlace_handling(png_);
    png_read_update_info(png_, info_);
    header->height = png_get_image_height(png_, info_);
    header->width = png_get_image_width(png_, info_);
    header->channels = png_get_channels(png_, info_);
    header->is_high_depth = png_get_bit_depth(png_, info_) == 16;
    return true;
  }

  /// Reads the rows into `samples`, which grows as they arrive.
  bool read_rows(std::vector<uint8_t>* samples) {
    if (setjmp(png_jmpbuf(png_)) != 0) return false;
    const size_t height = png_get_image_height(png_, info_), row_bytes = png_get_rowbytes(png_, info_);
    samples->reserve(height * row_bytes);
    for (int pass = 0; pass < passes_; ++pass)
      for (size_t y = 0; y < height; ++y) {
        if (pass == 0) samples->resize((y + 1) * row_bytes);
        png_read_row(png_, samples->data() + y * row_bytes, nullptr);
      }
    return true;
  }

  const char* message() const { return message_; }

 private:
  static void read(png_structp png, png_bytep to, size_t size) {
    std::string_view& rest = static_cast<PngReader*>(png_get_io_ptr(png))->rest_;
    if (size > rest.size()) png_error(png, "unexpected end of file");
    std::memcpy(to, rest.data(), size);
    rest.remove_prefix(size);
  }

  [[noreturn]] static void on_error(png_structp png, png_const_charp message) {
    auto* reader = static_cast<PngReader*>(png_get_error_ptr(png));
    std::snprintf(reader->message_, sizeof reader->message_, "%s", message);
    png_longjmp(png, 1);
  }

  std::string_view rest_;
  char message_[200] = "";
  int passes_ = 1;
  png_structp png_;
  png_infop info_;
};

/// Implements ImageCodec::decode for PNG. 8-bit images become Frame::pixels, and 16-bit images Frame::values.
void decode_png(DecodeJob& job) {
  PngReader reader(job.file());
  ImageHeader header;
  if (!reader.read_header(&header)) job.corrupt(reader.message());
  const PngMetadata metadata = read_png_metadata(job.file());
  if (metadata.animated) header.note = "only the first frame of an animated PNG is read";
  if (!job.start(header, kMaxPngPixelsPerByte, image_orientation(metadata.exif, metadata.xmp))) return;

  std::vector<uint8_t> samples;
  if (!reader.read_rows(&samples)) job.corrupt(reader.message());
  if (!header.is_high_depth) return job.emit({.pixels = std::move(samples)});
  const SampleType type{.bits = 16};
  Frame frame{.values = std::vector<float>(samples.size() / 2), .range = type.range()};
  for_each_sample(samples.data(), type, std::ssize(frame.values),
                  [&](int64_t i, double value) { frame.values[i] = static_cast<float>(value); });
  const bool has_alpha = header.channels % 2 == 0;
  if (has_alpha)  // Alpha is always in [0, 255], and 65535 / 257 = 255.
    for (int64_t i = header.channels - 1; i < std::ssize(frame.values); i += header.channels) frame.values[i] /= 257;
  job.emit(std::move(frame));
}

/// Appends a PNG file to `file`, and returns success. Because of longjmp, no local object may have a destructor.
bool append_png(const Raster& raster, std::string* file) {
  constexpr int kColorTypes[] = {PNG_COLOR_TYPE_GRAY, PNG_COLOR_TYPE_GA, PNG_COLOR_TYPE_RGB, PNG_COLOR_TYPE_RGBA};
  png_structp png = png_create_write_struct(PNG_LIBPNG_VER_STRING, nullptr, nullptr, nullptr);
  png_infop info = png_create_info_struct(png);
  if (!info || setjmp(png_jmpbuf(png)) != 0) {
    png_destroy_write_struct(&png, &info);
    return false;
  }
  const auto append = [](png_structp writer, png_bytep bytes, size_t size) {
    static_cast<std::string*>(png_get_io_ptr(writer))->append(reinterpret_cast<const char*>(bytes), size);
  };
  png_set_write_fn(png, file, append, [](png_structp) {});
  png_set_IHDR(png, info, static_cast<png_uint_32>(raster.width), static_cast<png_uint_32>(raster.height),
               raster.type.bits, kColorTypes[raster.channels - 1], PNG_INTERLACE_NONE, PNG_COMPRESSION_TYPE_DEFAULT,
               PNG_FILTER_TYPE_DEFAULT);
  if (raster.is_plot || raster.is_generated) {
    const png_text text{PNG_TEXT_COMPRESSION_NONE, const_cast<char*>("Software"),
                        const_cast<char*>(raster.is_plot ? kPlotSignature : kGeneratedSignature)};
    png_set_text(png, info, &text, 1);
  }
  // Generated images have too much noise for long matches, so run-length encoding gives about the same size.
  if (raster.is_generated) {
    png_set_filter(png, PNG_FILTER_TYPE_BASE, PNG_FILTER_PAETH);
    png_set_compression_strategy(png, Z_RLE);
  }
  png_write_info(png, info);
  png_set_swap(png);
  for (int64_t y = 0; y < raster.height; ++y)
    png_write_row(png, reinterpret_cast<png_const_bytep>(&raster.samples[y * raster.row_bytes()]));
  png_write_end(png, nullptr);
  png_destroy_write_struct(&png, &info);
  return true;
}

std::string encode_png_raster(const Raster& raster) {
  if (raster.frames != 1 || raster.channels < 1 || raster.channels > 4 || raster.type.kind != SampleType::kUnsigned)
    fail(ErrorCode::kUsage, "expected one image of unsigned integers with up to 4 channels for a PNG file; use TIFF");
  std::string file;
  if (!append_png(raster, &file))
    fail(ErrorCode::kRun, "cannot encode a PNG of {} x {} x {}", raster.height, raster.width, raster.channels);
  return file;
}

}  // namespace

const ImageCodec kPngCodec{.decode = decode_png,
                           .library = [] { return std::string("libpng ") + png_get_libpng_ver(nullptr); },
                           .encode = encode_png_raster};

}  // namespace agon
