// Reads and writes TIFF and BigTIFF with libtiff.
#include <tiffio.h>

#include <cerrno>
#include <charconv>
#include <cstdarg>
#include <cstdio>
#include <memory>
#include <system_error>

#include "datasets/convert/codecs/codec.h"
#include "datasets/image/samples.h"
#include "engine/io/files.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxPixelsPerByte = 1 << 16;  // blank pages in CCITT Group 4 or Zstandard
constexpr int64_t kMaxBands = 1024;
constexpr tmsize_t kMaxAllocation = 1 << 30;
constexpr int64_t kMaxTileSlack = 1 << 22;  // pixels by which a tile may exceed its image

/// Opens a TIFF file in memory, and collects libtiff's messages instead of printing them.
class TiffFile {
 public:
  explicit TiffFile(const DecodeJob& job) : job_(job) {
    const std::unique_ptr<TIFFOpenOptions, decltype(&TIFFOpenOptionsFree)> options(TIFFOpenOptionsAlloc(),
                                                                                   TIFFOpenOptionsFree);
    TIFFOpenOptionsSetMaxSingleMemAlloc(options.get(), kMaxAllocation);
    TIFFOpenOptionsSetErrorHandlerExtR(options.get(), on_error, this);
    TIFFOpenOptionsSetWarningHandlerExtR(options.get(), on_warning, this);
    tiff_ = TIFFClientOpenExt(
        "TIFF", "r", this, read, [](thandle_t, void*, tmsize_t) -> tmsize_t { return -1; }, seek,
        [](thandle_t) { return 0; }, [](thandle_t file) -> toff_t { return bytes(file).size(); }, map,
        [](thandle_t, void*, toff_t) {}, options.get());
    check(tiff_ != nullptr);
  }
  ~TiffFile() { TIFFClose(tiff_); }
  TiffFile(const TiffFile&) = delete;
  TiffFile& operator=(const TiffFile&) = delete;

  TIFF* get() const { return tiff_; }

  /// Returns a tag of the current page, its default value, or else `fallback`.
  template <class T>
  T tag(uint32_t number, T fallback = 0) const {
    TIFFGetFieldDefaulted(tiff_, number, &fallback);
    return fallback;
  }

  /// Moves to the next page. Returns false after the last one.
  bool next_page() {
    if (TIFFLastDirectory(tiff_)) return false;
    error_.clear();
    check(TIFFReadDirectory(tiff_) != 0);
    return true;
  }

  /// Calls `read_pixels`, which returns success. Also throws if libtiff has replaced missing or corrupt data.
  template <class Read>
  void read_checked(Read read_pixels) {
    error_.clear();
    const bool success = read_pixels();
    check(success && error_.empty());
  }

 private:
  void check(bool success) const {
    if (!success) job_.corrupt(error_.empty() ? "invalid TIFF structure" : error_);
  }

  static std::string_view bytes(thandle_t file) { return static_cast<TiffFile*>(file)->job_.file(); }

  static tmsize_t read(thandle_t file, void* to, tmsize_t size) {
    toff_t& position = static_cast<TiffFile*>(file)->position_;
    const size_t count = position < bytes(file).size() ? bytes(file).copy(static_cast<char*>(to), size, position) : 0;
    position += count;
    return static_cast<tmsize_t>(count);
  }

  static toff_t seek(thandle_t file, toff_t offset, int whence) {
    toff_t& position = static_cast<TiffFile*>(file)->position_;
    return position = offset + (whence == SEEK_CUR ? position : whence == SEEK_END ? bytes(file).size() : 0);
  }

  static int map(thandle_t file, void** base, toff_t* size) {
    *base = const_cast<char*>(bytes(file).data());
    *size = bytes(file).size();
    return 1;
  }

  static int on_error(TIFF*, void* file, const char*, const char* format, va_list arguments) {
    char text[200];
    std::vsnprintf(text, sizeof text, format, arguments);
    std::string& error = static_cast<TiffFile*>(file)->error_;
    if (error.empty()) error = text;
    std::replace(error.begin(), error.end(), '\n', ' ');
    return 1;
  }

  /// Treats the warnings with which codecs report corrupt data as errors.
  static int on_warning(TIFF* tiff, void* file, const char* module, const char* format, va_list arguments) {
    const std::string_view source = module ? module : "", text = format;
    const bool lost_data = source == "JPEGLib" || source.starts_with("Fax") || text.starts_with("Improper JPEG strip");
    return lost_data ? on_error(tiff, file, module, format, arguments) : 1;
  }

  const DecodeJob& job_;
  toff_t position_ = 0;
  std::string error_;
  TIFF* tiff_ = nullptr;
};

/// Describes one page (image file directory).
struct Page {
  enum Alpha { kNone, kStraight, kPremultiplied };
  int64_t height = 0;
  int64_t width = 0;
  int orientation = 1;
  SampleType type;
  uint16_t photometric = 0;
  int64_t samples = 0;   ///< stored samples per pixel
  int64_t colors = 0;    ///< how many of those hold the color: 1, 3 or 4; 0 for an unsupported color space
  Alpha alpha = kNone;   ///< the meaning of the first sample after the color samples
  bool reduced = false;  ///< a thumbnail, a level of a pyramid or a mask

  /// Returns true if a gray or RGB page has further samples that are not just alpha, such as near infrared.
  bool has_bands() const {
    return (photometric == PHOTOMETRIC_MINISBLACK || photometric == PHOTOMETRIC_RGB) &&
           samples > colors + (alpha != kNone);
  }
  bool has_alpha() const { return alpha != kNone && !has_bands(); }
  int64_t used_samples() const { return has_bands() ? samples : colors + has_alpha(); }
  int64_t channels() const {
    return has_bands() ? samples : (colors > 1 || photometric == PHOTOMETRIC_PALETTE ? 3 : 1) + has_alpha();
  }
  bool is_high_depth() const {
    return photometric != PHOTOMETRIC_PALETTE && (type.bits > 8 || type.kind != SampleType::kUnsigned);
  }
};

/// Reads the size, sample type, color space and kind of alpha of the current page from its tags.
Page describe_page(const TiffFile& file) {
  Page page{.height = file.tag<uint32_t>(TIFFTAG_IMAGELENGTH),
            .width = file.tag<uint32_t>(TIFFTAG_IMAGEWIDTH),
            .orientation = file.tag<uint16_t>(TIFFTAG_ORIENTATION),
            .type = {.bits = file.tag<uint16_t>(TIFFTAG_BITSPERSAMPLE)},
            .photometric = file.tag<uint16_t>(TIFFTAG_PHOTOMETRIC, PHOTOMETRIC_MINISWHITE),
            .samples = file.tag<uint16_t>(TIFFTAG_SAMPLESPERPIXEL),
            .reduced = (file.tag<uint32_t>(TIFFTAG_SUBFILETYPE) & (FILETYPE_REDUCEDIMAGE | FILETYPE_MASK)) != 0};
  const uint16_t format = file.tag<uint16_t>(TIFFTAG_SAMPLEFORMAT);
  if (format == SAMPLEFORMAT_INT) page.type.kind = SampleType::kSigned;
  if (format == SAMPLEFORMAT_IEEEFP) page.type.kind = SampleType::kFloat;
  if (format == SAMPLEFORMAT_COMPLEXINT || format == SAMPLEFORMAT_COMPLEXIEEEFP) page.type.bits = 0;
  if (page.photometric == PHOTOMETRIC_YCBCR && page.samples == 1) page.photometric = PHOTOMETRIC_MINISBLACK;
  switch (page.photometric) {
    case PHOTOMETRIC_MINISWHITE:
    case PHOTOMETRIC_MINISBLACK:
    case PHOTOMETRIC_PALETTE:
      page.colors = 1;
      break;
    case PHOTOMETRIC_RGB:
    case PHOTOMETRIC_YCBCR:
      page.colors = 3;
      break;
    case PHOTOMETRIC_SEPARATED:
      page.colors = 4;
      break;
    default:  // check_supported() refuses a page without colors.
      break;
  }
  if (page.colors == 4 || page.samples <= page.colors) return page;
  // The page has extra samples. The first of them may be alpha.
  uint16_t count = 0;
  uint16_t* extra = nullptr;
  if (!TIFFGetField(file.get(), TIFFTAG_EXTRASAMPLES, &count, &extra) || count == 0)
    page.alpha = page.colors == 3 && page.samples == 4 ? Page::kStraight : Page::kNone;  // as Pillow assumes
  else if (extra[0] != EXTRASAMPLE_UNSPECIFIED)
    page.alpha = extra[0] == EXTRASAMPLE_ASSOCALPHA ? Page::kPremultiplied : Page::kStraight;
  return page;
}

/// Throws Error(kData) if the color space, the number of samples or the sample type of `page` cannot be decoded.
void check_supported(const Page& page, const DecodeJob& job) {
  if (page.colors == 0) job.unsupported(fmt::format("the photometric interpretation {}", page.photometric));
  if (page.samples < page.colors) job.corrupt("too few samples per pixel");
  if (page.samples > (page.has_bands() ? kMaxBands : 8) || (page.colors == 1 && page.samples > page.used_samples()))
    job.unsupported(fmt::format("{} channels that are not colors", page.samples),
                    "save the images as a .npy array of floats");
  const bool integer = page.type.kind == SampleType::kUnsigned && page.type.bits <= 16;
  const bool needs_integer = page.photometric == PHOTOMETRIC_PALETTE || page.photometric == PHOTOMETRIC_SEPARATED;
  const bool is_unusual_ycbcr =
      page.photometric == PHOTOMETRIC_YCBCR && (page.type != SampleType{} || page.samples != 3);
  const bool is_unusual_palette =
      page.photometric == PHOTOMETRIC_PALETTE && page.alpha != Page::kNone && page.type.bits != 8;
  if (!page.type.is_supported() || (needs_integer && !integer) || is_unusual_ycbcr || is_unusual_palette)
    job.unsupported("an unusual sample format");
}

/// Describes the blocks in which a page is stored: strips or tiles.
struct BlockLayout {
  bool tiled = false;
  int64_t height = 0;
  int64_t width = 0;
  int64_t planes = 0;       ///< blocks to read at each position
  int64_t interleaved = 0;  ///< samples per pixel in one block
  int64_t row_bytes = 0;
};

/// Reads the layout of the current page. Throws Error(kData) if its blocks are empty or too large.
BlockLayout read_block_layout(const TiffFile& file, const Page& page, const DecodeJob& job) {
  const bool tiled = TIFFIsTiled(file.get());
  const bool planar = file.tag<uint16_t>(TIFFTAG_PLANARCONFIG) == PLANARCONFIG_SEPARATE;
  const int64_t block_width = tiled ? file.tag<uint32_t>(TIFFTAG_TILEWIDTH) : page.width;
  const int64_t block_height = tiled ? file.tag<uint32_t>(TIFFTAG_TILELENGTH)
                                     : std::min<int64_t>(file.tag<uint32_t>(TIFFTAG_ROWSPERSTRIP), page.height);
  if (block_width < 1 || block_height < 1 || block_height > (page.height * page.width + kMaxTileSlack) / block_width)
    job.corrupt("invalid size of strips or tiles");
  const int64_t interleaved = planar ? 1 : page.samples;
  const int64_t row_bytes = (block_width * interleaved * page.type.bits + 7) / 8;
  if (row_bytes * block_height > kMaxAllocation) job.unsupported("strips or tiles of more than 1 GiB");
  return {.tiled = tiled,
          .height = block_height,
          .width = block_width,
          .planes = planar ? page.used_samples() : 1,
          .interleaved = interleaved,
          .row_bytes = row_bytes};
}

/// Says which part of a page one block holds.
struct BlockPlace {
  int64_t top = 0;
  int64_t left = 0;
  int64_t rows = 0;     ///< inside the page
  int64_t columns = 0;  ///< inside the page
  uint16_t plane = 0;
};

/// Decompresses the strip or tile at `place` into `block`.
void read_tiff_block(TiffFile& file, const BlockLayout& layout, const BlockPlace& place, char* block) {
  TIFF* tiff = file.get();
  const auto x = static_cast<uint32_t>(place.left);
  const auto y = static_cast<uint32_t>(place.top);
  const int64_t size = (layout.tiled ? layout.height : place.rows) * layout.row_bytes;
  file.read_checked([&] {
    if (layout.tiled)
      return TIFFReadEncodedTile(tiff, TIFFComputeTile(tiff, x, y, 0, place.plane), block, size) == size;
    return TIFFReadEncodedStrip(tiff, TIFFComputeStrip(tiff, y, place.plane), block, size) == size;
  });
}

/// Copies the used samples of `block` to their `place` in `samples` [height, width, page.used_samples()].
template <class T>
void unpack_tiff_block(const char* block, const BlockLayout& layout, const BlockPlace& place, const Page& page,
                       std::vector<T>& samples) {
  const int64_t used = page.used_samples();
  const int64_t interleaved = layout.interleaved;
  for (int64_t row = 0; row < place.rows; ++row) {
    T* to = &samples[((place.top + row) * page.width + place.left) * used + place.plane];
    int64_t c = 0;
    for_each_sample(block + row * layout.row_bytes, page.type, place.columns * interleaved, [&](int64_t, double value) {
      if (c < used) to[c] = static_cast<T>(value);
      if (++c == interleaved) {
        c = 0;
        to += used;
      }
    });
  }
}

/// Returns the samples [height, width, page.used_samples()] of the current page, from its strips or tiles.
template <class T>
std::vector<T> read_samples(TiffFile& file, const Page& page, const DecodeJob& job) {
  const BlockLayout layout = read_block_layout(file, page, job);
  // Unlike a vector, calloc() takes no memory for data that turn out to be missing.
  const std::unique_ptr<char, decltype(&std::free)> block(
      static_cast<char*>(std::calloc(layout.height, layout.row_bytes)), std::free);
  if (!block) throw std::bad_alloc();

  std::vector<T> samples;
  for (int64_t top = 0; top < page.height; top += layout.height)
    for (int64_t left = 0; left < page.width; left += layout.width)
      for (int64_t plane = 0; plane < layout.planes; ++plane) {
        const BlockPlace place{.top = top,
                               .left = left,
                               .rows = std::min(layout.height, page.height - top),
                               .columns = std::min(layout.width, page.width - left),
                               .plane = static_cast<uint16_t>(plane)};
        read_tiff_block(file, layout, place, block.get());
        samples.resize((top + place.rows) * page.width * page.used_samples());
        unpack_tiff_block(block.get(), layout, place, page, samples);
      }
  return samples;
}

/// Returns the RGB pixels of a YCbCr page, which may be subsampled.
std::vector<uint8_t> read_ycbcr(TiffFile& file, const Page& page, const DecodeJob& job) {
  if (file.tag<uint16_t>(TIFFTAG_COMPRESSION) == COMPRESSION_JPEG &&
      file.tag<uint16_t>(TIFFTAG_PLANARCONFIG) == PLANARCONFIG_CONTIG) {
    TIFFSetField(file.get(), TIFFTAG_JPEGCOLORMODE, JPEGCOLORMODE_RGB);
    return read_samples<uint8_t>(file, page, job);
  }
  const int64_t count = page.height * page.width;
  if (TIFFIsTiled(file.get()) && TIFFTileSize(file.get()) > 3 * (count + kMaxTileSlack))
    job.corrupt("invalid size of tiles");
  std::vector<uint32_t> abgr(count);
  file.read_checked([&] {  // asking for the page's own orientation leaves the rows as they are
    return TIFFReadRGBAImageOriented(file.get(), static_cast<uint32_t>(page.width), static_cast<uint32_t>(page.height),
                                     abgr.data(), page.orientation, /*stop_on_error=*/1) != 0;
  });
  std::vector<uint8_t> pixels(count * 3);
  for (int64_t i = 0; i < count * 3; ++i) pixels[i] = static_cast<uint8_t>(abgr[i / 3] >> 8 * (i % 3));
  return pixels;
}

/// Returns the RGB or RGBA pixels of a page with a palette, whose 16-bit colors are reduced to 8 bits.
std::vector<uint8_t> read_indexed(TiffFile& file, const Page& page, const DecodeJob& job) {
  uint16_t* palette[3];
  if (!TIFFGetField(file.get(), TIFFTAG_COLORMAP, &palette[0], &palette[1], &palette[2])) job.corrupt("no color map");
  const std::vector<uint16_t> samples = read_samples<uint16_t>(file, page, job);
  std::vector<uint8_t> pixels;
  for (size_t i = 0; i < samples.size(); i += page.used_samples()) {
    for (const uint16_t* colors : palette) pixels.push_back(static_cast<uint8_t>(colors[samples[i]] >> 8));
    if (page.alpha != Page::kNone) pixels.push_back(static_cast<uint8_t>(samples[i + 1]));
  }
  return pixels;
}

/// Returns the pixels of a gray, RGB or CMYK page with up to 8 bits.
std::vector<uint8_t> read_pixels(TiffFile& file, const Page& page, const DecodeJob& job) {
  std::vector<uint8_t> pixels = read_samples<uint8_t>(file, page, job);
  if (page.type.bits < 8)
    for (uint8_t& value : pixels) value = static_cast<uint8_t>(value * 255 / ((1 << page.type.bits) - 1));
  if (page.has_alpha() && page.alpha == Page::kPremultiplied)
    for (size_t i = 0; i < pixels.size(); i += page.used_samples())
      for (int c = 0, alpha = pixels[i + page.colors]; c < page.colors; ++c)
        pixels[i + c] = static_cast<uint8_t>(alpha == 0 ? 0 : std::min(pixels[i + c] * 255 / alpha, 255));
  if (page.photometric == PHOTOMETRIC_MINISWHITE)
    for (size_t i = 0; i < pixels.size(); i += page.used_samples()) pixels[i] = 255 - pixels[i];
  if (page.photometric == PHOTOMETRIC_SEPARATED) cmyk_to_rgb(pixels, /*inverted=*/false);
  return pixels;
}

/// Returns a frame of floats for a gray, RGB or CMYK page with more than 8 bits or a sign. Undoes premultiplied alpha,
/// scales alpha to [0, 255], and converts CMYK to RGB.
Frame read_values(TiffFile& file, const Page& page, const DecodeJob& job) {
  Frame frame{.values = read_samples<float>(file, page, job),
              .range = page.type.range(),
              .inverted = page.photometric == PHOTOMETRIC_MINISWHITE};
  std::vector<float>& values = frame.values;
  const float full_scale = page.type.kind == SampleType::kFloat ? 1 : static_cast<float>(frame.range.high);
  if (page.has_alpha())
    for (size_t i = 0; i < values.size(); i += page.used_samples()) {
      const float alpha = values[i + page.colors] > 0 ? std::min(values[i + page.colors] / full_scale, 1.f) : 0;
      if (page.alpha == Page::kPremultiplied && alpha > 0)
        for (int64_t c = 0; c < page.colors; ++c) values[i + c] /= alpha;
      values[i + page.colors] = 255 * alpha;
    }
  if (page.photometric == PHOTOMETRIC_SEPARATED) {
    for (size_t i = 0; i < values.size() / 4; ++i)
      for (size_t c = 0; c < 3; ++c)
        values[3 * i + c] = (full_scale - values[4 * i + c]) * (1 - values[4 * i + 3] / full_scale);
    values.resize(values.size() / 4 * 3);
  }
  return frame;
}

Frame read_frame(TiffFile& file, const Page& page, const DecodeJob& job) {
  if (page.is_high_depth()) return read_values(file, page, job);
  if (page.photometric == PHOTOMETRIC_YCBCR) return {.pixels = read_ycbcr(file, page, job)};
  if (page.photometric == PHOTOMETRIC_PALETTE) return {.pixels = read_indexed(file, page, job)};
  return {.pixels = read_pixels(file, page, job)};
}

/// Describes all pages of a file, and what ImageJ declares about them.
struct TiffSurvey {
  std::vector<Page> pages;
  int64_t imagej_channels = 1;            ///< consecutive pages that are the channels of one image
  bool has_imagej_stack_in_page = false;  ///< further images follow the only page, without pages of their own
};

/// Reads the tags of all pages, but no pixels. Throws Error(kData) for a kind of file that is not supported.
TiffSurvey survey_pages(const DecodeJob& job) {
  TiffFile file(job);
  if (file.tag<const uint8_t*>(TIFFTAG_DNGVERSION)) job.unsupported("raw sensor data (DNG)");
  TiffSurvey survey;
  const std::string_view description = file.tag<const char*>(TIFFTAG_IMAGEDESCRIPTION, "");
  if (description.starts_with("ImageJ=")) {
    const bool declares_stack =
        description.find("\nimages=") != description.npos && description.find("\nimages=1\n") == description.npos;
    survey.has_imagej_stack_in_page = declares_stack && TIFFLastDirectory(file.get());
    constexpr std::string_view kChannels = "\nchannels=";
    if (const size_t at = description.find(kChannels); at != description.npos)
      std::from_chars(description.data() + at + kChannels.size(), description.data() + description.size(),
                      survey.imagej_channels);
  }
  if (file.tag<uint32_t>(TIFFTAG_IMAGEDEPTH) > 1) job.unsupported("a volume in one page", "save one page per slice");
  do survey.pages.push_back(describe_page(file));
  while (std::ssize(survey.pages) <= kMaxFrames && file.next_page());
  if (std::ssize(survey.pages) > kMaxFrames) job.unsupported("more than a million pages", "split it first");
  return survey;
}

/// Returns the first page of full resolution, or else the first of all. The frames of a file are the pages like it.
Page main_page(const std::vector<Page>& pages) {
  const auto full = std::ranges::find(pages, false, &Page::reduced);
  return full == pages.end() ? pages[0] : *full;
}

/// Returns true if two pages can be frames of one file.
bool are_alike(const Page& a, const Page& b) {
  return a.height == b.height && a.width == b.width && a.channels() == b.channels() &&
         a.is_high_depth() == b.is_high_depth() && a.orientation == b.orientation && a.reduced == b.reduced;
}

/// Returns ImageHeader::note for a file whose frames are the pages like `first`: the main part that is not read, if
/// any.
std::string unread_part_note(const TiffSurvey& survey, const Page& first) {
  if (!std::ranges::all_of(survey.pages, [&](const Page& page) { return are_alike(page, first); }))
    return "TIFF pages that differ from the first in size or type, such as thumbnails, are not read";
  if (first.reduced) return "only the preview in a TIFF file is read";
  if (std::ranges::any_of(survey.pages, [](const Page& page) { return page.samples > page.used_samples(); }))
    return "extra channels of a TIFF file are not read";
  if (survey.has_imagej_stack_in_page) return "only the first image of an ImageJ stack without TIFF pages is read";
  return "";
}

/// Implements ImageCodec::decode for TIFF. A first pass describes all pages, and a second decodes those that are
/// frames.
void decode(DecodeJob& job) {
  const TiffSurvey survey = survey_pages(job);
  const Page first = main_page(survey.pages);
  int64_t frames = 0;
  for (const Page& page : survey.pages) {
    if (!are_alike(page, first)) continue;
    check_supported(page, job);
    ++frames;
  }
  const double values_in_page = static_cast<double>(first.height) * static_cast<double>(first.width * first.channels());
  if (first.has_bands() && values_in_page > kMaxStackValues)
    job.unsupported(fmt::format("more than {} values in a page", kMaxStackValues), "cut it into tiles");

  const bool pages_are_channels =
      survey.imagej_channels > 0 && frames % survey.imagej_channels == 0 && first.channels() == 1;
  const bool wants_frames = job.start({.frames = frames,
                                       .height = first.height,
                                       .width = first.width,
                                       .channels = first.channels(),
                                       .is_high_depth = first.is_high_depth(),
                                       .note = unread_part_note(survey, first),
                                       .has_bands = first.has_bands(),
                                       .stacked = pages_are_channels ? survey.imagej_channels : 1},
                                      kMaxPixelsPerByte, first.orientation);
  if (!wants_frames) return;
  TiffFile file(job);
  for (const Page& page : survey.pages) {
    if (are_alike(page, first)) job.emit(read_frame(file, page, job));
    file.next_page();
  }
}

/// Holds a file that libtiff writes.
struct TiffOutput {
  std::string bytes;
  toff_t position = 0;

  static TiffOutput& of(thandle_t handle) { return *static_cast<TiffOutput*>(handle); }
  static tmsize_t read(thandle_t handle, void* to, tmsize_t size) {
    auto& [bytes, position] = of(handle);
    const size_t count = position < bytes.size() ? bytes.copy(static_cast<char*>(to), size, position) : 0;
    position += count;
    return static_cast<tmsize_t>(count);
  }
  static tmsize_t write(thandle_t handle, void* from, tmsize_t size) {
    auto& [bytes, position] = of(handle);
    bytes.resize(std::max<size_t>(bytes.size(), position + size));
    std::memcpy(&bytes[position], from, size);
    position += size;
    return size;
  }
  static toff_t seek(thandle_t handle, toff_t offset, int whence) {
    auto& [bytes, position] = of(handle);
    return position = offset + (whence == SEEK_CUR ? position : whence == SEEK_END ? bytes.size() : 0);
  }
};

using TiffWriter = std::unique_ptr<TIFF, decltype(&TIFFClose)>;

/// Returns the mode for opening a file for `raster`, which selects BigTIFF from 2 GiB on.
const char* write_mode(const Raster& raster) {
  constexpr int64_t kDirectoryBytes = 256;  // about, for each page
  return raster.bytes() + raster.frames * kDirectoryBytes > INT32_MAX ? "w8" : "w";
}

/// Appends one uncompressed page for each frame in `samples`, which are some of those of `raster`. Returns success.
bool append_pages(TIFF* file, const Raster& raster, std::string_view samples) {
  const auto set = [&](uint32_t tag, auto... values) { return TIFFSetField(file, tag, values...) != 0; };
  const std::vector<uint16_t> extra(raster.channels - (raster.is_color ? 3 : 1),
                                    raster.is_color ? EXTRASAMPLE_UNASSALPHA : EXTRASAMPLE_UNSPECIFIED);
  const int64_t page_bytes = raster.height * raster.row_bytes();
  int sample_format = SAMPLEFORMAT_UINT;
  if (raster.type.kind == SampleType::kFloat) sample_format = SAMPLEFORMAT_IEEEFP;
  if (raster.type.kind == SampleType::kSigned) sample_format = SAMPLEFORMAT_INT;
  bool success = file != nullptr;
  for (size_t begin = 0; success && begin < samples.size(); begin += page_bytes) {
    std::string page(samples.substr(begin, page_bytes));
    success = set(TIFFTAG_IMAGELENGTH, static_cast<uint32_t>(raster.height)) &&
              set(TIFFTAG_IMAGEWIDTH, static_cast<uint32_t>(raster.width)) &&
              set(TIFFTAG_ROWSPERSTRIP, static_cast<uint32_t>(raster.height)) &&
              set(TIFFTAG_SAMPLESPERPIXEL, static_cast<int>(raster.channels)) &&
              set(TIFFTAG_BITSPERSAMPLE, raster.type.bits) && set(TIFFTAG_SAMPLEFORMAT, sample_format) &&
              set(TIFFTAG_PHOTOMETRIC, raster.is_color ? PHOTOMETRIC_RGB : PHOTOMETRIC_MINISBLACK) &&
              set(TIFFTAG_PLANARCONFIG, PLANARCONFIG_CONTIG) && set(TIFFTAG_SOFTWARE, kGeneratedSignature) &&
              (extra.empty() || set(TIFFTAG_EXTRASAMPLES, static_cast<int>(extra.size()), extra.data())) &&
              TIFFWriteEncodedStrip(file, 0, page.data(), page_bytes) == page_bytes && TIFFWriteDirectory(file);
  }
  return success;
}

std::string encode(const Raster& raster) {
  TiffOutput output;
  const TiffWriter file(
      TIFFClientOpen(
          "TIFF", write_mode(raster), &output, TiffOutput::read, TiffOutput::write, TiffOutput::seek,
          [](thandle_t) { return 0; }, [](thandle_t handle) -> toff_t { return TiffOutput::of(handle).bytes.size(); },
          nullptr, nullptr),
      TIFFClose);
  if (!append_pages(file.get(), raster, raster.samples))
    fail(ErrorCode::kRun, "cannot encode a TIFF file of {} x {} x {}", raster.height, raster.width, raster.channels);
  return output.bytes;
}

void write_pages(const Raster& layout, const RasterParts& parts, AtomicFile& draft) {
  const auto check = [&](bool success) {
    if (!success)
      fail(ErrorCode::kRun, "cannot write {}: {}; nothing was changed", draft.path(),
           errno == 0 ? "libtiff has failed" : std::generic_category().message(errno));
  };
  const TiffWriter file(TIFFOpen(draft.draft_path().c_str(), write_mode(layout)), TIFFClose);
  check(file != nullptr);
  parts([&](std::string_view samples) {
    errno = 0;
    check(append_pages(file.get(), layout, samples));
  });
}

std::string library() {
  const std::string_view text = TIFFGetVersion(), line = text.substr(0, text.find('\n'));  // "LIBTIFF, Version 4.5.0"
  return fmt::format("libtiff {}", line.substr(line.rfind(' ') + 1));
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_image_codec() {
  static const agon::ImageCodec codec{AGON_PLUGIN_ABI, agon::decode, agon::library, agon::encode, agon::write_pages};
  TIFFSetErrorHandler(nullptr);  // a few messages bypass the handlers of their file
  TIFFSetWarningHandler(nullptr);
  return &codec;
}
