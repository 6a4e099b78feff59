#include "datasets/convert/codecs/codec.h"

#include "datasets/image/samples.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Applies the EXIF `orientation` to the samples of a frame, and returns them upright. `upright` gives the flips, and
/// the shape of the result before its height and width are divided by `reduction`.
template <class T>
std::vector<T> oriented(const std::vector<T>& stored, const ImageHeader& upright, int orientation, int reduction) {
  if (stored.empty()) return {};
  const bool transposed = orientation >= 5;  // The orientations 5 to 8 swap rows and columns.
  const bool flip_x = upright.flips_columns;
  const bool flip_y = upright.flips_rows;
  const int64_t height = (upright.height + reduction - 1) / reduction;
  const int64_t width = (upright.width + reduction - 1) / reduction;
  const int64_t channels = upright.channels;
  std::vector<T> result(stored.size());
  T* to = result.data();
  for (int64_t y = 0; y < height; ++y)
    for (int64_t x = 0; x < width; ++x) {
      const int64_t row = flip_y ? height - 1 - y : y, column = flip_x ? width - 1 - x : x;
      const T* from = &stored[(transposed ? column * height + row : row * width + column) * channels];
      for (int64_t c = 0; c < channels; ++c) *to++ = from[c];
    }
  return result;
}

/// Returns the orientation tag in the first directory of EXIF data, which have the layout of a TIFF file.
std::optional<int> exif_orientation(std::string_view exif) {
  constexpr uint64_t kOrientationTag = 0x0112, kShort = 3, kLong = 4, kEntryBytes = 12;
  while (exif.starts_with(std::string_view("Exif\0\0", 6))) exif.remove_prefix(6);
  if (!exif.starts_with("II") && !exif.starts_with("MM")) return {};
  const std::endian order = exif[0] == 'I' ? std::endian::little : std::endian::big;
  // A directory is a 16-bit count, followed by entries with a tag, a type, a count and a value at bytes 0, 2, 4 and 8.
  const uint64_t directory = integer_at(exif, 4, 4, order);
  const uint64_t end = directory + 2 + integer_at(exif, directory, 2, order) * kEntryBytes;
  for (uint64_t entry = directory + 2; entry < end && entry + kEntryBytes <= exif.size(); entry += kEntryBytes) {
    const uint64_t type = integer_at(exif, entry + 2, 2, order);
    if (integer_at(exif, entry, 2, order) == kOrientationTag && (type == kShort || type == kLong))
      return static_cast<int>(integer_at(exif, entry + 8, type == kShort ? 2 : 4, order));
  }
  return {};
}

}  // namespace

bool DecodeJob::start(ImageHeader stored, int64_t max_pixels_per_byte, int orientation) {
  const bool has_no_pixels = stored.frames == 0 && !stored.note.empty();  // valid, such as a DICOM report
  if (!has_no_pixels) {
    const double pixels = static_cast<double>(stored.height) * static_cast<double>(stored.width);
    if (stored.frames <= 0 || stored.height <= 0 || stored.width <= 0 ||
        pixels * static_cast<double>(stored.frames) > static_cast<double>(max_pixels_per_byte * file_.size()))
      fail(ErrorCode::kData, "{} claims to be {}{} x {} pixels in {} bytes, which is impossible: the file is corrupt",
           path_, stored.frames == 1 ? "" : fmt::format("{} frames of ", stored.frames), stored.width, stored.height,
           file_.size());
    if (pixels > kMaxFramePixels)
      fail(ErrorCode::kData, "{} has {} x {} pixels, expected at most {} in total; resize it first", path_,
           stored.width, stored.height, kMaxFramePixels);
    if (stored.frames > kMaxFrames)
      fail(ErrorCode::kData, "{} has {} frames, expected at most {}; split it first", path_, stored.frames, kMaxFrames);
  }
  if (options_.exif_orientation != 0) orientation = options_.exif_orientation;
  orientation_ = orientation >= 2 && orientation <= 8 ? orientation : 1;
  header_ = std::move(stored);
  header_.format = format_;
  header_.exif_orientation = orientation_;
  if (orientation_ >= 5) std::swap(header_.height, header_.width);
  header_.flips_columns = orientation_ == 2 || orientation_ == 3 || orientation_ == 6 || orientation_ == 7;
  header_.flips_rows = orientation_ == 3 || orientation_ == 4 || orientation_ == 7 || orientation_ == 8;
  return wants_frames();
}

void DecodeJob::emit(Frame frame) const {
  if (!header_.is_high_depth) frame.range = {0, 255};
  if (frame.window) {
    const bool is_valid =
        frame.window->low < frame.window->high && std::isfinite(frame.window->high - frame.window->low);
    if (!is_valid) frame.window.reset();
  }
  if (orientation_ != 1) {
    frame.pixels = oriented(frame.pixels, header_, orientation_, options_.reduction);
    frame.values = oriented(frame.values, header_, orientation_, options_.reduction);
  }
  (*take_)(frame);
}

void DecodeJob::corrupt(std::string_view reason) const {
  fail(ErrorCode::kData, "the image {} is truncated or corrupt ({})", path_, reason);
}

void DecodeJob::unsupported(std::string_view feature, std::string_view advice) const {
  fail(ErrorCode::kData, "{} is a {} file with {}, which agon cannot read; {}", path_, format_, feature, advice);
}

int image_orientation(std::string_view exif, std::string_view xmp) {
  if (const std::optional<int> orientation = exif_orientation(exif)) return *orientation;
  for (const std::string_view key : {"tiff:Orientation=\"", "tiff:Orientation>"})
    if (const size_t at = xmp.find(key); at != xmp.npos && at + key.size() < xmp.size())
      return xmp[at + key.size()] - '0';
  return 1;
}

void cmyk_to_rgb(std::vector<uint8_t>& pixels, bool inverted) {
  uint8_t* to = pixels.data();
  for (size_t i = 0; i < pixels.size(); i += 4) {
    int light[4];
    for (size_t c = 0; c < 4; ++c) light[c] = inverted ? pixels[i + c] : 255 - pixels[i + c];
    for (int c = 0; c < 3; ++c) *to++ = static_cast<uint8_t>((light[c] * light[3] + 127) / 255);
  }
  pixels.resize(pixels.size() / 4 * 3);
}

Inflater::Inflater(std::string_view compressed) : input_(compressed) {
  constexpr int kGzipOrZlib = 32 + MAX_WBITS;
  status_ = inflateInit2(&stream_, kGzipOrZlib);
}

std::string Inflater::read(size_t size) {
  constexpr size_t kStep = 1 << 20;
  std::string output;
  while (output.size() < size && status_ == Z_OK) {
    const size_t done = output.size();
    const size_t input_bytes = std::min(input_.size(), kStep);
    const size_t output_bytes = std::min(size - done, kStep);
    output.resize(done + output_bytes);
    stream_.next_in = reinterpret_cast<Bytef*>(const_cast<char*>(input_.data()));
    stream_.avail_in = static_cast<uInt>(input_bytes);
    stream_.next_out = reinterpret_cast<Bytef*>(output.data() + done);
    stream_.avail_out = static_cast<uInt>(output_bytes);
    status_ = inflate(&stream_, Z_NO_FLUSH);
    input_.remove_prefix(input_bytes - stream_.avail_in);
    output.resize(done + output_bytes - stream_.avail_out);
    // A gzip file may consist of several streams, each of which starts with the magic number.
    if (status_ == Z_STREAM_END && input_.starts_with("\x1f\x8b")) status_ = inflateReset(&stream_);
  }
  return output;
}

}  // namespace agon
