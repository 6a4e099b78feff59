// Recognizes image formats by content, and finds their codecs.
#include "datasets/convert/codecs/decode.h"

#include "datasets/convert/codecs/codec.h"
#include "datasets/convert/import_steps.h"
#include "datasets/image/samples.h"
#include "kernels/error.h"

namespace agon {
namespace {

using namespace std::string_view_literals;

bool has_at(std::string_view prefix, size_t offset, std::string_view magic) {
  return prefix.size() >= offset && prefix.substr(offset).starts_with(magic);
}

template <class... Magic>
bool has_any_at(std::string_view prefix, size_t offset, Magic... magic) {
  return (has_at(prefix, offset, magic) || ...);
}

/// Returns true if `prefix` starts a DICOM file. A file without the "DICM" preamble is recognized by its first two data
/// elements: both must be in group 0002 or both in 0008, with ascending element numbers.
bool is_dicom(std::string_view prefix) {
  if (has_at(prefix, 128, "DICM")) return true;
  const std::endian order = has_at(prefix, 0, "\0"sv) ? std::endian::big : std::endian::little;
  const auto word = [&](size_t offset) { return integer_at(prefix, offset, 2, order); };
  if (prefix.size() < 128 || (word(0) != 2 && word(0) != 8)) return false;
  const bool is_explicit = has_any_at(prefix, 4, "UL", "CS", "UI", "SH", "DA");
  const uint64_t length = is_explicit ? word(6) : integer_at(prefix, 4, 4, order);
  return length < 128 && word(8 + length) == word(0) && word(10 + length) > word(2);
}

/// Recognizes a NIfTI header that is followed by its voxels (kind '+'), or that has them in another file (kind 'i').
bool is_nifti(std::string_view prefix, char kind) {
  std::string inflated;
  if (prefix.starts_with("\x1f\x8b")) prefix = inflated = Inflater(prefix).read(348);
  return has_at(prefix, 344, std::string{'n', kind, '1', 0}) || has_at(prefix, 4, std::string{'n', kind, '2', 0});
}

bool is_bmp(std::string_view prefix) {
  const uint64_t size = integer_at(prefix, 14, 4);  // of the second header
  return prefix.starts_with("BM") && (size == 12 || size == 16 || size == 40 || size == 52 || size == 56 ||
                                      size == 64 || size == 108 || size == 124);
}

/// Recognizes "P", one of `kinds`, whitespace, and a comment or number.
bool is_netpbm(std::string_view prefix, std::string_view kinds) {
  const size_t next = prefix.find_first_not_of(" \t\n\v\f\r", 2);
  return prefix.starts_with('P') && next != prefix.npos && next > 2 && kinds.find(prefix[1]) != kinds.npos &&
         "#0123456789"sv.find(prefix[next]) != prefix.npos;
}

/// Describes an image format. One that has no `codec` and is not imported is only named in messages.
struct ImageFormat {
  const char* name;
  bool (*matches)(std::string_view prefix);
  const ImageCodec* codec = nullptr;
  bool is_imported = false;  ///< AGON_IMPORT has its codec
  const char* advice = "convert it to PNG, for example with ImageMagick: mogrify -format png FILE";
};

using Prefix = std::string_view;

// The first match counts. The preamble of a DICOM file may be a TIFF header.
constexpr ImageFormat kImageFormats[] = {
    {"PNG", [](Prefix p) { return p.starts_with("\x89PNG\r\n\x1a\n"); }, &kPngCodec},
    {"JPEG", [](Prefix p) { return p.starts_with("\xff\xd8\xff"); }, &kJpegCodec},
    {.name = "DICOM", .matches = is_dicom, .is_imported = true},
    {"Canon raw", [](Prefix p) { return (p.starts_with("II*") && has_at(p, 8, "CR\2")) || has_at(p, 4, "ftypcrx "); }},
    {"TIFF", [](Prefix p) { return has_any_at(p, 0, "II*\0"sv, "MM\0*"sv, "II+\0"sv, "MM\0+"sv); }, nullptr, true},
    {"WebP", [](Prefix p) { return p.starts_with("RIFF") && has_at(p, 8, "WEBP"); }, nullptr, true},
    {"BMP", is_bmp, nullptr, true},
    {"PNM", [](Prefix p) { return is_netpbm(p, "123456"); }, nullptr, true},
    {"NIfTI", [](Prefix p) { return is_nifti(p, '+'); }, nullptr, true},
    {.name = "NIfTI pair (.hdr and .img)",
     .matches = [](Prefix p) { return is_nifti(p, 'i'); },
     .advice = "convert it to one file: nibabel.save(nibabel.load('x.hdr'), 'x.nii.gz')"},
    {"GIF", [](Prefix p) { return has_any_at(p, 0, "GIF87a", "GIF89a"); }, nullptr, true},
    {"AVIF", [](Prefix p) { return has_any_at(p, 4, "ftypavif", "ftypavis"); }},
    {"HEIC", [](Prefix p) { return has_any_at(p, 4, "ftyphei", "ftyphev", "ftypmif1", "ftypmsf1"); }},
    {"JPEG XL", [](Prefix p) { return has_any_at(p, 0, "\xff\x0a", "\0\0\0\x0cJXL "sv); }},
    {"JPEG 2000", [](Prefix p) { return has_any_at(p, 0, "\xff\x4f\xff\x51", "\0\0\0\x0cjP  "sv); }},
    {"Photoshop", [](Prefix p) { return p.starts_with("8BPS"); }},
    {"OpenEXR", [](Prefix p) { return p.starts_with("\x76\x2f\x31\x01"); }},
    {"Radiance HDR", [](Prefix p) { return has_any_at(p, 0, "#?RADIANCE", "#?RGBE"); }},
    {"PAM", [](Prefix p) { return p.starts_with("P7\n"); }},
    {"PFM", [](Prefix p) { return is_netpbm(p, "fF"); }},
    {"QOI", [](Prefix p) { return p.starts_with("qoif"); }},
    {"DDS", [](Prefix p) { return p.starts_with("DDS |"); }},
    {"FITS", [](Prefix p) { return p.starts_with("SIMPLE  ="); }},
    {.name = "NRRD",
     .matches = [](Prefix p) { return p.starts_with("NRRD000"); },
     .advice = "convert it to NIfTI: SimpleITK.WriteImage(SimpleITK.ReadImage('x.nrrd'), 'x.nii.gz')"},
};

std::string_view as_characters(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

const ImageFormat* find_image_format(std::span<const std::byte> file) {
  for (const ImageFormat& format : kImageFormats)
    if (format.matches(as_characters(file).substr(0, kFormatPrefix))) return &format;
  return nullptr;
}

/// Returns a format's codec, which `task` needs. Returns null and sets `reason` if its plugin cannot be opened.
const ImageCodec* open_codec(const ImageFormat& format, const std::string& task, std::string& reason) {
  return format.codec ? format.codec : require_import(task).open_imported_codec(format.name, reason);
}

/// Returns the `function` with which the codec of `format` writes. Throws Error(kUsage) if this build has none.
template <class Function>
Function codec_function(const std::string& format, Function ImageCodec::*function) {
  const ImageFormat* found = std::ranges::find(kImageFormats, format, &ImageFormat::name);
  std::string reason;
  const bool is_known = found != std::end(kImageFormats) && (found->codec || found->is_imported);
  const ImageCodec* codec = is_known ? open_codec(*found, "writing " + format + " files", reason) : nullptr;
  if (!codec || !(codec->*function))
    fail(ErrorCode::kUsage, "cannot write {} files: {}", format, reason.empty() ? "choose another format" : reason);
  return codec->*function;
}

/// Detects the format of `file`, runs its codec, and returns the header. Passes the frames to `take`, or reads only the
/// header if `take` is null. Throws Error(kData) if the format is unknown or cannot be read.
ImageHeader run_codec(std::span<const std::byte> file, const std::string& path, const FrameOptions& options,
                      const std::function<void(Frame&)>* take) {
  const ImageFormat* format = find_image_format(file);
  if (!format)
    fail(ErrorCode::kData, "expected a PNG, JPEG, TIFF, WebP, BMP, GIF, PNM, DICOM or NIfTI image, found {} in {}",
         file.empty() ? "no bytes" : "something else", path);
  if (!format->codec && !format->is_imported)
    fail(ErrorCode::kData, "{} has the format {}, which agon cannot read; {}", path, format->name, format->advice);
  std::string reason;
  const ImageCodec* codec = open_codec(*format, fmt::format("reading the {} file {}", format->name, path), reason);
  if (!codec) fail(ErrorCode::kData, "cannot read the {} file {}: {}", format->name, path, reason);
  DecodeJob job(format->name, as_characters(file), path, options, take);
  codec->decode(job);
  return job.header();
}

}  // namespace

std::string image_format(std::span<const std::byte> prefix) {
  const ImageFormat* format = find_image_format(prefix);
  return format ? format->name : "";
}

ImageHeader read_image_header(std::span<const std::byte> file, const std::string& path, const FrameOptions& options) {
  return run_codec(file, path, options, nullptr);
}

void decode_frames(std::span<const std::byte> file, const std::string& path, const FrameOptions& options,
                   const std::function<void(Frame&)>& take) {
  run_codec(file, path, options, &take);
}

std::string encode_image(const std::string& format, const Raster& raster) {
  return codec_function(format, &ImageCodec::encode)(raster);
}

void write_stack(const std::string& format, const Raster& layout, const RasterParts& parts, AtomicFile& file) {
  codec_function(format, &ImageCodec::write_stack)(layout, parts, file);
}

std::vector<std::pair<std::string, std::string>> image_codecs() {
  std::vector<std::pair<std::string, std::string>> codecs;
  for (const ImageFormat& format : kImageFormats) {
    if (!format.codec && !format.is_imported) continue;
    std::string reason = "it needs a build with -DAGON_IMPORT=ON";
    const ImageCodec* codec = format.codec || import_steps() ? open_codec(format, "", reason) : nullptr;
    codecs.emplace_back(format.name, codec ? codec->library() : "none: " + reason);
  }
  return codecs;
}

}  // namespace agon
