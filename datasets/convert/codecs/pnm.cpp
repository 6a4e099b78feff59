// Decodes PBM, PGM and PPM. stb_image's decoder lacks most kinds, ignores the maximum value, and from version 2.28 on
// does not compile without those of PNG or PSD.
#include "datasets/convert/codecs/imported.h"
#include "datasets/image/samples.h"

namespace agon {
namespace {

constexpr std::string_view kPnmSpace = " \t\n\v\f\r";

/// Removes whitespace, comments and a decimal number of up to `max_digits` digits from `text`, and returns the number.
int64_t take_pnm_number(std::string_view& text, const DecodeJob& job, size_t max_digits = 9) {
  while (!text.empty() && (text[0] == '#' || kPnmSpace.find(text[0]) != text.npos))
    text.remove_prefix(text[0] == '#' ? std::min(text.find_first_of("\r\n"), text.size()) : 1);
  int64_t number = 0;
  size_t digits = 0;
  for (; digits < std::min(max_digits, text.size()) && text[digits] >= '0' && text[digits] <= '9'; ++digits)
    number = number * 10 + (text[digits] - '0');
  if (digits == 0) job.corrupt(text.empty() ? "unexpected end of file" : "expected a number");
  text.remove_prefix(digits);
  return number;
}

/// Describes how the samples of a PNM file are stored.
struct PnmEncoding {
  bool plain = false;   ///< as decimal text
  bool bitmap = false;  ///< with one bit per pixel
  int64_t max = 0;
  int64_t sample_bytes = 0;  ///< unless plain or a bitmap
  int64_t row_bytes = 0;     ///< unless plain
};

/// Reads the samples from `rest`, which follows the header. Samples of up to 8 bits are scaled to 0..255 and become
/// Frame::pixels; larger ones become Frame::values unchanged.
Frame read_pnm_frame(std::string_view rest, const ImageHeader& header, PnmEncoding encoding, const DecodeJob& job) {
  const auto [plain, bitmap, max, sample_bytes, row_bytes] = encoding;
  const int64_t count = header.height * header.width * header.channels;
  Frame frame{.range = {0, static_cast<double>(max)}};
  for (int64_t i = 0; i < count; ++i) {
    int64_t value;
    if (plain)
      value = take_pnm_number(rest, job, bitmap ? 1 : 9);
    else if (bitmap)
      value = rest[i / header.width * row_bytes + i % header.width / 8] >> (7 - i % header.width % 8) & 1;
    else
      value =
          static_cast<int64_t>(integer_at(rest, i * sample_bytes, static_cast<int>(sample_bytes), std::endian::big));
    if (value > max) job.corrupt("a sample exceeds the maximum value");
    if (header.is_high_depth)
      frame.values.push_back(static_cast<float>(value));
    else  // in a bitmap, 1 is black
      frame.pixels.push_back(static_cast<uint8_t>(
          std::nearbyint(static_cast<double>(bitmap ? 1 - value : value) / static_cast<double>(max) * 255)));
  }
  return frame;
}

/// Implements ImageCodec::decode for PNM. The magic numbers P1 to P3 stand for a bitmap, a gray and an RGB image as
/// text, and P4 to P6 for the same in binary.
void decode_pnm(DecodeJob& job) {
  const char kind = job.file()[1];
  const bool plain = kind <= '3';
  const bool bitmap = kind == '1' || kind == '4';
  std::string_view rest = job.file().substr(2);
  ImageHeader header{.channels = kind == '3' || kind == '6' ? 3 : 1};
  header.width = take_pnm_number(rest, job);
  header.height = take_pnm_number(rest, job);
  const int64_t max = bitmap ? 1 : take_pnm_number(rest, job);
  if (max < 1 || max > 65535) job.corrupt("the maximum value is not in [1, 65535]");
  if (rest.empty() || kPnmSpace.find(rest[0]) == rest.npos) job.corrupt("no whitespace after the header");
  rest.remove_prefix(1);
  header.is_high_depth = max > 255;
  const bool wants_frames = job.start(header, /*max_pixels_per_byte=*/8);

  const int64_t count = header.height * header.width * header.channels;
  const int64_t sample_bytes = header.is_high_depth ? 2 : 1;
  const int64_t row_bytes = bitmap ? (header.width + 7) / 8 : header.width * header.channels * sample_bytes;
  const int64_t bytes = plain ? count : header.height * row_bytes;
  if (std::ssize(rest) < bytes) job.corrupt("unexpected end of file");
  const bool has_next_image = !plain && rest.substr(bytes).starts_with(job.file().substr(0, 2));
  if (has_next_image) {
    header.note = "only the first image of a PNM sequence is read";
    job.start(header, /*max_pixels_per_byte=*/8);  // Records the header again, now with the note.
  }
  if (!wants_frames) return;
  if (!plain && max == 255) return job.emit({.pixels = std::vector<uint8_t>(rest.begin(), rest.begin() + bytes)});
  const PnmEncoding encoding{
      .plain = plain, .bitmap = bitmap, .max = max, .sample_bytes = sample_bytes, .row_bytes = row_bytes};
  job.emit(read_pnm_frame(rest, header, encoding, job));
}

}  // namespace

const ImageCodec kPnmCodec{.decode = decode_pnm, .library = [] { return std::string("built in"); }};

}  // namespace agon
