// agon-dicom-decoder: decodes DICOM files with GDCM for the plugin in dicom.cpp; see dicom_protocol.h. Files are
// decoded in a forked process with limits on time and memory. Section numbers refer to DICOM PS3.3.
#include <gdcmBitmap.h>
#include <gdcmJPEG2000Codec.h>
#include <gdcmJPEGLSCodec.h>
#include <gdcmMediaStorage.h>
#include <gdcmReader.h>
#include <gdcmSequenceOfFragments.h>
#include <gdcmSequenceOfItems.h>
#include <gdcmTrace.h>
#include <malloc.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <charconv>
#include <csignal>
#include <sstream>
#include <thread>

#include "datasets/convert/codecs/codec.h"
#include "datasets/convert/codecs/dicom_protocol.h"
#include "datasets/image/samples.h"

namespace agon {
namespace {

using gdcm::DataSet;
using gdcm::Tag;
using Photometric = gdcm::PhotometricInterpretation;

constexpr int kSocket = STDIN_FILENO;

const Tag kSamplesPerPixel(0x0028, 0x0002), kPhotometricInterpretation(0x0028, 0x0004),
    kPlanarConfiguration(0x0028, 0x0006), kNumberOfFrames(0x0028, 0x0008), kRows(0x0028, 0x0010),
    kColumns(0x0028, 0x0011), kBitsAllocated(0x0028, 0x0100), kBitsStored(0x0028, 0x0101),
    kPixelRepresentation(0x0028, 0x0103), kWindowCenter(0x0028, 0x1050), kWindowWidth(0x0028, 0x1051),
    kRescaleIntercept(0x0028, 0x1052), kRescaleSlope(0x0028, 0x1053), kVoiLutFunction(0x0028, 0x1056),
    kModalityLutSequence(0x0028, 0x3000), kLutDescriptor(0x0028, 0x3002), kLutData(0x0028, 0x3006),
    kFrameVoiLutSequence(0x0028, 0x9132), kPixelValueTransformationSequence(0x0028, 0x9145),
    kSharedFunctionalGroups(0x5200, 0x9229), kPerFrameFunctionalGroups(0x5200, 0x9230), kFloatPixelData(0x7fe0, 0x0008),
    kDoubleFloatPixelData(0x7fe0, 0x0009), kPixelData(0x7fe0, 0x0010), kPatientId(0x0010, 0x0020),
    kBurnedInAnnotation(0x0028, 0x0301), kVoiLutSequence(0x0028, 0x3010), kModality(0x0008, 0x0060),
    kPresentationIntentType(0x0008, 0x0068), kUnits(0x0054, 0x1001), kHighBit(0x0028, 0x0102),
    kPixelPaddingValue(0x0028, 0x0120), kPixelPaddingRangeLimit(0x0028, 0x0121), kPresentationLutShape(0x2050, 0x0020),
    kPixelSpacing(0x0028, 0x0030), kImagerPixelSpacing(0x0018, 0x1164), kPixelAspectRatio(0x0028, 0x0034),
    kPixelMeasuresSequence(0x0028, 0x9110), kImageOrientation(0x0020, 0x0037), kPatientOrientation(0x0020, 0x0020),
    kPlaneOrientationSequence(0x0020, 0x9116), kImageType(0x0008, 0x0008), kSopClassUid(0x0008, 0x0016);

/// Ends the decoding of a file with `status` unless `condition` holds.
void require(bool condition, DicomStatus status) {
  if (!condition) throw status;
}

/// Limits the memory of this process, and its CPU time from now on, to what decoding `bytes` of data with `threads`
/// extra threads can need. A corrupt file then cannot exhaust the machine.
void limit_resources(uint64_t bytes, uint64_t threads = 0) {
  constexpr uint64_t kBaseBytes = 1 << 28, kStackBytes = 1 << 24;
  rlimit memory{};
  getrlimit(RLIMIT_DATA, &memory);
  memory.rlim_cur = std::min<rlim_t>(kBaseBytes + threads * kStackBytes + 8 * bytes, memory.rlim_max);
  setrlimit(RLIMIT_DATA, &memory);
  const itimerval time{.it_value = {.tv_sec = static_cast<time_t>(5 + (bytes >> 20))}};
  setitimer(ITIMER_PROF, &time, nullptr);
}

/// Serves a file in memory to GDCM, and notices if a value runs past its end: GDCM pads truncated pixel data.
class MemoryBuffer : public std::streambuf {
 public:
  explicit MemoryBuffer(std::string& file) { setg(file.data(), file.data(), file.data() + file.size()); }
  bool overrun() const { return overrun_; }

 protected:
  std::streamsize xsgetn(char* to, std::streamsize size) override {
    constexpr std::streamsize kTagBytes = 4;  // GDCM finds the end of a file by failing to read a tag
    if (size > kTagBytes && size > egptr() - gptr()) overrun_ = true;
    return std::streambuf::xsgetn(to, size);
  }
  pos_type seekoff(off_type offset, std::ios::seekdir from, std::ios::openmode) override {
    offset += (from == std::ios::beg ? eback() : from == std::ios::cur ? gptr() : egptr()) - eback();
    if (offset < 0 || offset > egptr() - eback()) return off_type{-1};
    setg(eback(), eback() + offset, egptr());
    return offset;
  }
  pos_type seekpos(pos_type position, std::ios::openmode mode) override {
    return seekoff(position, std::ios::beg, mode);
  }

 private:
  bool overrun_ = false;
};

/// Returns true if the data set of a file in the deflated transfer syntax is complete.
bool is_deflate_complete(std::string_view file) {
  constexpr size_t kGroupLength = 140;  // offset of the length of the file meta information
  file.remove_prefix(std::min<size_t>(kGroupLength + 4 + integer_at(file, kGroupLength, 4), file.size()));
  z_stream stream{.next_in = reinterpret_cast<Bytef*>(const_cast<char*>(file.data())),
                  .avail_in = static_cast<uInt>(file.size())};
  int status = inflateInit2(&stream, -MAX_WBITS);
  for (Bytef discarded[1 << 16]; status == Z_OK; status = inflate(&stream, Z_NO_FLUSH)) {
    stream.next_out = discarded;
    stream.avail_out = sizeof discarded;
  }
  inflateEnd(&stream);
  return status == Z_STREAM_END;
}

std::string_view bytes_of(const gdcm::DataElement& element) {
  const gdcm::ByteValue* value = element.GetByteValue();
  return value ? std::string_view(value->GetPointer(), value->GetLength()) : std::string_view();
}

std::string_view bytes_of(const DataSet& data, const Tag& tag) {
  return data.FindDataElement(tag) ? bytes_of(data.GetDataElement(tag)) : std::string_view();
}

/// Returns an attribute of type US. GDCM has converted it to this machine's byte order.
int unsigned_short(const DataSet& data, const Tag& tag, int fallback = 0) {
  const std::string_view bytes = bytes_of(data, tag);
  return bytes.empty() ? fallback : static_cast<int>(integer_at(bytes, 0, 2));
}

/// Returns the first value of a text attribute, without padding.
std::string_view first_text(const DataSet& data, const Tag& tag) {
  std::string_view text = bytes_of(data, tag);
  text = text.substr(0, text.find('\\'));
  while (text.starts_with(' ')) text.remove_prefix(1);
  while (text.ends_with(' ') || text.ends_with('\0')) text.remove_suffix(1);
  return text;
}

/// Returns the first value of an attribute of type DS or IS.
std::optional<double> first_number(const DataSet& data, const Tag& tag) {
  std::string_view text = first_text(data, tag);
  if (text.empty()) return {};
  if (text.starts_with('+')) text.remove_prefix(1);
  double number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  require(error == std::errc() && end == text.data() + text.size() && std::isfinite(number),
          DicomStatus::kInvalidAttributes);
  return number;
}

/// Returns the items of a sequence; none if it is absent.
std::vector<DataSet> items_of(const DataSet& data, const Tag& tag) {
  std::vector<DataSet> items;
  if (!data.FindDataElement(tag)) return items;
  if (const gdcm::SmartPointer<gdcm::SequenceOfItems> sequence = data.GetDataElement(tag).GetValueAsSQ())
    for (auto item = sequence->Begin(); item != sequence->End(); ++item) items.push_back(item->GetNestedDataSet());
  return items;
}

/// Returns the values of an attribute of type DS or IS, up to the first that is not a number.
std::vector<double> numbers_of(const DataSet& data, const Tag& tag) {
  std::string text(bytes_of(data, tag).substr(0, 256));
  std::ranges::replace(text, '\\', ' ');
  std::istringstream stream(text);
  std::vector<double> numbers;
  for (double number; stream >> number;) numbers.push_back(number);
  return numbers;
}

/// Returns the numbers of the attribute `tag`. Enhanced multi-frame files keep it in the functional group `group`,
/// which is shared or else taken from the first frame (C.7.6.16).
std::vector<double> frame_numbers(const DataSet& data, const Tag& group, const Tag& tag) {
  if (data.FindDataElement(tag)) return numbers_of(data, tag);
  for (const Tag& groups : {kSharedFunctionalGroups, kPerFrameFunctionalGroups})
    if (const std::vector<DataSet> frames = items_of(data, groups); !frames.empty())
      if (const std::vector<DataSet> items = items_of(frames[0], group); !items.empty())
        return numbers_of(items[0], tag);
  return {};
}

/// Sets the modality, units, intent, pixel size and patient orientation in `header`. Ignores invalid attributes.
void describe_image(const DataSet& data, DicomReply& header) {
  const auto term = [&](const Tag& tag) {
    const auto found = std::ranges::find(kDicomTerms, first_text(data, tag));
    return static_cast<uint32_t>(found == std::end(kDicomTerms) ? 0 : found - kDicomTerms);
  };
  header.modality = term(kModality);
  header.units = term(kUnits);
  header.intent = term(kPresentationIntentType);

  const auto is_size = [](const std::vector<double>& size) { return size.size() == 2 && size[0] > 0 && size[1] > 0; };
  std::vector<double> size = frame_numbers(data, kPixelMeasuresSequence, kPixelSpacing);  // vertical, horizontal
  if (!is_size(size)) size = numbers_of(data, kImagerPixelSpacing);
  if (is_size(size))
    header.pixel_width = size[1];
  else
    size = numbers_of(data, kPixelAspectRatio);
  if (is_size(size)) header.pixel_aspect = size[0] / size[1];

  const std::string_view letters = bytes_of(data, kPatientOrientation);  // such as "L\F"
  if (const auto axes = frame_numbers(data, kPlaneOrientationSequence, kImageOrientation); axes.size() == 6) {
    header.right = closest_direction({axes[0], axes[1], axes[2]});
    header.down = closest_direction({axes[3], axes[4], axes[5]});
  } else if (const size_t second = letters.find('\\') + 1; second > 0 && second < letters.size()) {
    constexpr std::string_view kLetters = "LRPAHF";  // in the order of kDirections
    header.right = static_cast<int32_t>(kLetters.find(letters[0]));
    header.down = static_cast<int32_t>(kLetters.find(letters[second]));
  }
}

/// Holds a modality LUT (C.11.1.1.1) or one color of a palette (C.7.6.3.1.5).
struct Lut {
  Lut(std::string_view descriptor, std::string_view data, bool is_signed) {
    // The descriptor has three 16-bit fields: the number of entries (0 means 65536), the first value, and the bit
    // depth.
    const auto declared = static_cast<int64_t>(integer_at(descriptor, 0, 2));
    const int64_t count = declared == 0 ? 65536 : declared;
    require(descriptor.size() == 6 && std::ssize(data) >= count, DicomStatus::kInvalidAttributes);
    const auto start = static_cast<uint16_t>(integer_at(descriptor, 2, 2));
    first = is_signed ? static_cast<int16_t>(start) : start;
    for_each_sample(data.data(), {.bits = std::ssize(data) >= 2 * count ? 16 : 8}, count,
                    [&](int64_t, double entry) { entries.push_back(entry); });
  }
  double operator()(double value) const {
    return entries[static_cast<size_t>(std::clamp<double>(value - first, 0, static_cast<double>(entries.size() - 1)))];
  }
  Window range() const { return {*std::ranges::min_element(entries), *std::ranges::max_element(entries)}; }

  double first;  ///< the value that maps to the first entry
  std::vector<double> entries;
};

/// Holds what maps the stored values of a gray frame to the screen (C.11.1, C.11.2).
struct GrayTransform {
  double slope = 1;
  double intercept = 0;
  Window window;
};

/// Returns the range of values that Window Center and Window Width define, or {0, 0} if they are missing.
Window window_of(const DataSet& data) {
  const std::optional<double> center = first_number(data, kWindowCenter), width = first_number(data, kWindowWidth);
  if (!center || !width || *width <= 0) return {};
  const std::string_view function = first_text(data, kVoiLutFunction);
  if (function == "LINEAR_EXACT" || function == "SIGMOID" || *width <= 1)
    return {*center - *width / 2, *center + *width / 2};
  return {*center - *width / 2, *center + *width / 2 - 1};  // C.11.2.1.2.1
}

/// Converts full-range YCbCr to RGB in place (C.7.6.3.1.2).
void ybr_to_rgb(std::vector<double>& samples, int bits) {
  const double middle = std::ldexp(1.0, bits - 1);
  for (size_t i = 0; i < samples.size(); i += 3) {
    const double y = samples[i], cb = samples[i + 1] - middle, cr = samples[i + 2] - middle;
    const double rgb[] = {y + 1.402 * cr, y - 0.114 * 1.772 / 0.587 * cb - 0.299 * 1.402 / 0.587 * cr, y + 1.772 * cb};
    for (size_t c = 0; c < 3; ++c) samples[i + c] = std::clamp(std::floor(rgb[c] + 0.5), 0.0, 2 * middle - 1);
  }
}

/// Returns true if GDCM's JPEG decoder has filled in for corrupt data, which it tells only stderr.
bool jpeg_lost_data() {
  char text[4096];
  const std::string_view log(text, std::max<ssize_t>(pread(STDERR_FILENO, text, sizeof text, 0), 0));
  return std::ranges::any_of(std::array{"Premature end", "data: premature end", "data: bad", "instead of RST"},
                             [&](const char* warning) { return log.find(warning) != log.npos; });
}

/// Decodes a frame in RLE Lossless (PS3.5, annex G) to interleaved samples. GDCM scrambles colors of more than 8 bits.
std::string decode_rle(std::string_view frame, int64_t pixels, int samples, int sample_bytes) {
  const int segments = samples * sample_bytes;  // one for each byte of a pixel, most significant first
  require(static_cast<int64_t>(integer_at(frame, 0, 4)) == segments, DicomStatus::kUndecodable);
  std::string result;
  for (int s = 0; s < segments; ++s) {
    // The frame's 64-byte header holds the number of segments, and then their offsets.
    const size_t begin = integer_at(frame, 4 + 4 * s, 4);
    const size_t end = s + 1 < segments ? integer_at(frame, 8 + 4 * s, 4) : frame.size();
    require(begin >= 64 && begin <= end && end <= frame.size(), DicomStatus::kUndecodable);
    std::string plane;
    for (std::string_view rest = frame.substr(begin, end - begin); rest.size() >= 2;) {  // PackBits
      const int code = static_cast<int8_t>(rest[0]);  // NOLINT(bugprone-signed-char-misuse): the codes are signed.
      size_t consumed = 1;                            // The code -128 does nothing.
      if (code >= 0) {                                // code + 1 literal bytes
        plane += rest.substr(1, code + 1);
        consumed = code + 2;
      } else if (code != -128) {  // one byte, repeated 1 - code times
        plane.append(1 - code, rest[1]);
        consumed = 2;
      }
      rest.remove_prefix(std::min(consumed, rest.size()));
    }
    constexpr int64_t kMaxPadding = 2;
    require(std::ssize(plane) >= pixels && std::ssize(plane) <= pixels + kMaxPadding, DicomStatus::kUndecodable);
    result.resize(pixels * segments);
    // Interleave the segments, and reverse the bytes of each sample to little-endian.
    const int offset = s / sample_bytes * sample_bytes + sample_bytes - 1 - s % sample_bytes;
    for (int64_t i = 0; i < pixels; ++i) result[i * segments + offset] = plane[i];
  }
  return result;
}

/// Decodes the frames of a parsed file. Throws DicomStatus.
class DicomImage {
 public:
  /// Validates the attributes that describe `pixels`, and fills header(). Decodes no frame yet.
  DicomImage(const DataSet& data, const gdcm::DataElement& pixels, const gdcm::TransferSyntax& syntax)
      : pixels_(pixels), syntax_(syntax) {
    read_layout(data);
    if (pixels.GetSequenceOfFragments())
      group_fragments();
    else
      check_native_length();
    if (photometric_ == Photometric::PALETTE_COLOR)
      read_palette(data);
    else if (samples_ == 1)
      read_gray_transforms(data);
    if (const std::string_view id = first_text(data, kPatientId); !id.empty())
      header_.patient = std::hash<std::string_view>()(id);
    describe_image(data, header_);
    remark_on_declarations(data);
    header_.channels = palette_.empty() ? samples_ : 3;
    header_.is_high_depth = needs_float_frames();
    if (header_.is_high_depth && !transforms_.empty() && stored_.kind != SampleType::kFloat) read_padding(data);
  }

  const DicomReply& header() const { return header_; }

  /// Decodes frame `index` and sends it to the plugin: as floats after the modality rescale if header().is_high_depth
  /// is set, and otherwise as 8-bit pixels. Returns false if the plugin is gone.
  bool send_frame(int64_t index) const {
    std::vector<double> values = stored_values(index);
    DicomReply reply = header_;
    reply.range = stored_.range();
    if (photometric_ == Photometric::YBR_FULL || photometric_ == Photometric::YBR_FULL_422)
      ybr_to_rgb(values, stored_.bits);
    if (!transforms_.empty()) {
      const GrayTransform& transform = transforms_[index];
      const auto rescaled = [&](double value) {
        return modality_lut_ ? (*modality_lut_)(value) : value * transform.slope + transform.intercept;
      };
      for (double& value : values) value = rescaled(value);
      // A negative slope reverses the ends of the padding range.
      const auto padding_start = static_cast<float>(rescaled(padding_.low));
      const auto padding_end = static_cast<float>(rescaled(padding_.high));
      reply.padding = {std::min(padding_start, padding_end), std::max(padding_start, padding_end)};
      reply.range = modality_lut_ ? modality_lut_->range() : stored_.range(transform.slope, transform.intercept);
      if (header_.is_high_depth) reply.window = transform.window;
    }
    const bool inverted = photometric_ == Photometric::MONOCHROME1 || (header_.remarks & kInverseShape);
    if (header_.is_high_depth) {
      reply.inverted = inverted;
      return send(reply, std::vector<float>(values.begin(), values.end()));
    }
    std::vector<uint8_t> pixels;
    for (const double value : values) {
      for (const Lut& color : palette_) pixels.push_back(static_cast<uint8_t>(color(value)));
      if (palette_.empty())
        pixels.push_back(
            static_cast<uint8_t>((inverted ? reply.range.high - value : value) * 255 / reply.range.high + 0.5));
    }
    return send(reply, pixels);
  }

 private:
  template <class T>
  static bool send(const DicomReply& reply, const std::vector<T>& samples) {
    return send_all(kSocket, &reply, sizeof reply) && send_all(kSocket, samples.data(), samples.size() * sizeof(T));
  }

  void remark(DicomRemark bit, bool applies) {
    if (applies) header_.remarks |= bit;
  }

  /// Records what the file declares about burned-in text, the kind of image, and the direction of its gray scale.
  void remark_on_declarations(const DataSet& data) {
    remark(kBurnedIn, first_text(data, kBurnedInAnnotation).find_first_of("Yy") == 0);
    constexpr std::string_view kSecondaryCapture = "1.2.840.10008.5.1.4.1.1.7";
    remark(kAccessory, first_text(data, kSopClassUid) == kSecondaryCapture ||
                           bytes_of(data, kImageType).find("LOCALIZER") != std::string_view::npos);
    const std::string_view shape = first_text(data, kPresentationLutShape);
    remark(kInverseShape, photometric_ == Photometric::MONOCHROME2 && shape == "INVERSE");
    remark(kIdentityShape, photometric_ == Photometric::MONOCHROME1 && shape == "IDENTITY");
  }

  /// Returns true unless the values can be shown as 8-bit pixels without rescaling or windowing.
  bool needs_float_frames() const {
    if (!palette_.empty()) return false;
    const auto changes_bytes = [](const GrayTransform& transform) {
      return transform.slope != 1 || transform.intercept != 0 ||
             (transform.window != Window{} && transform.window != Window{0, 255});
    };
    const bool holds_bytes = stored_.bits <= 8 && stored_.kind == SampleType::kUnsigned;
    return !holds_bytes || modality_lut_.has_value() || std::ranges::any_of(transforms_, changes_bytes);
  }

  /// Reads the stored values that mark pixels outside the image (C.7.5.1.1.2).
  void read_padding(const DataSet& data) {
    if (bytes_of(data, kPixelPaddingValue).size() != 2) return;
    const int value = unsigned_short(data, kPixelPaddingValue);
    const int limit = unsigned_short(data, kPixelPaddingRangeLimit, value);
    const auto stored = [&](int bits) -> double {
      return stored_.kind == SampleType::kSigned ? static_cast<int16_t>(bits) : bits;
    };
    padding_ = {stored(value), stored(limit)};
    remark(kPadded, true);
  }

  /// Reads the size, sample type and color space of the frames (C.7.6.3). Throws DicomStatus if they are invalid or
  /// unsupported.
  void read_layout(const DataSet& data) {
    const double frames = std::max(first_number(data, kNumberOfFrames).value_or(1), 1.0);
    header_.height = unsigned_short(data, kRows);
    header_.width = unsigned_short(data, kColumns);
    require(frames <= kMaxFrames && header_.height > 0 && header_.width > 0, DicomStatus::kInvalidAttributes);
    header_.frames = static_cast<int64_t>(frames);
    samples_ = unsigned_short(data, kSamplesPerPixel, 1);
    planar_ = samples_ > 1 && unsigned_short(data, kPlanarConfiguration) == 1;
    allocated_.bits = unsigned_short(data, kBitsAllocated);
    if (pixels_.GetTag() != kPixelData) allocated_.kind = SampleType::kFloat;
    stored_ = allocated_;
    if (allocated_.kind != SampleType::kFloat)
      stored_ = {unsigned_short(data, kPixelRepresentation) == 1 ? SampleType::kSigned : SampleType::kUnsigned,
                 unsigned_short(data, kBitsStored, allocated_.bits)};
    require(stored_.bits >= 1 && stored_.bits <= allocated_.bits, DicomStatus::kInvalidAttributes);
    // In uncompressed data, High Bit may place the stored bits above unused ones.
    const bool is_uncompressed = pixels_.GetByteValue() != nullptr;
    const int used_bits = unsigned_short(data, kHighBit) + 1;
    if (is_uncompressed && used_bits <= allocated_.bits) shift_ = std::max(0, used_bits - stored_.bits);
    remark(kShiftedBits, shift_ > 0);

    const std::string name(first_text(data, kPhotometricInterpretation));
    const Photometric::PIType fallback = samples_ == 1 ? Photometric::MONOCHROME2 : Photometric::RGB;
    photometric_ = name.empty() ? fallback : Photometric::GetPIType(name.c_str());
    const auto is = [&](auto... kinds) { return ((photometric_ == kinds) || ...); };
    const bool known_colors =
        samples_ == 1 ? is(Photometric::MONOCHROME1, Photometric::MONOCHROME2, Photometric::PALETTE_COLOR)
                      : samples_ == 3 && is(Photometric::RGB, Photometric::YBR_FULL, Photometric::YBR_FULL_422,
                                            Photometric::YBR_ICT, Photometric::YBR_RCT);
    const bool known_bits = allocated_.kind == SampleType::kFloat
                                ? samples_ == 1 && !is(Photometric::PALETTE_COLOR) && allocated_.is_supported()
                                : (allocated_.bits == 1 && samples_ == 1) || allocated_.bits == 8 ||
                                      allocated_.bits == 16 || allocated_.bits == 32;
    require(known_colors && known_bits, DicomStatus::kUnsupportedPixels);
    // In YBR_FULL_422, two pixels share their chroma. Some programs keep that name after decompressing to full
    // resolution, so the length of the data decides.
    subsampled_ = is(Photometric::YBR_FULL_422) && is_uncompressed &&
                  std::ssize(bytes_of(pixels_)) < header_.frames * native_frame_bits() / 8;
    require(!subsampled_ || (header_.width % 2 == 0 && !planar_), DicomStatus::kInvalidAttributes);
  }

  int64_t native_frame_bits() const {
    return header_.height * header_.width * (subsampled_ ? 2 : samples_) * allocated_.bits;
  }

  /// Checks that uncompressed pixel data hold as many frames as declared; padding may follow.
  void check_native_length() const {
    const int64_t excess_bits = std::ssize(bytes_of(pixels_)) * 8 - header_.frames * native_frame_bits();
    require(excess_bits >= 0, DicomStatus::kTruncated);
    require(excess_bits < std::max<int64_t>(native_frame_bits(), 16), DicomStatus::kInvalidAttributes);
  }

  /// Checks the size in the header of a compressed frame, if it is for this codec: GDCM would crop or shear the frame.
  void check_compressed_size(gdcm::ImageCodec&& codec, const std::string& frame) const {
    if (!codec.CanDecode(syntax_)) return;
    std::istringstream stream(frame);
    gdcm::TransferSyntax found;
    require(codec.GetHeaderInfo(stream, found), DicomStatus::kUndecodable);
    require(codec.GetDimensions()[0] == header_.width && codec.GetDimensions()[1] == header_.height,
            DicomStatus::kInvalidAttributes);
  }

  /// Joins the fragments of each compressed frame (PS3.5, A.4).
  void group_fragments() {
    using Syntax = gdcm::TransferSyntax;
    const auto is = [&](auto... kinds) { return ((syntax_ == kinds) || ...); };
    require(is(Syntax::JPEGBaselineProcess1, Syntax::JPEGExtendedProcess2_4, Syntax::JPEGExtendedProcess3_5,
               Syntax::JPEGSpectralSelectionProcess6_8, Syntax::JPEGFullProgressionProcess10_12,
               Syntax::JPEGLosslessProcess14, Syntax::JPEGLosslessProcess14_1, Syntax::JPEGLSLossless,
               Syntax::JPEGLSNearLossless, Syntax::JPEG2000Lossless, Syntax::JPEG2000, Syntax::JPEG2000Part2Lossless,
               Syntax::JPEG2000Part2, Syntax::RLELossless) &&
                allocated_.bits >= 8,
            DicomStatus::kUnsupportedSyntax);
    const gdcm::SequenceOfFragments& fragments = *pixels_.GetSequenceOfFragments();
    const bool one_fragment_per_frame = static_cast<int64_t>(fragments.GetNumberOfFragments()) == header_.frames;
    for (auto fragment = fragments.Begin(); fragment != fragments.End(); ++fragment) {
      const std::string_view bytes = bytes_of(*fragment);
      // A new frame begins with the magic number of JPEG, of a JPEG 2000 codestream, or of a JP2 file.
      const bool starts_image = bytes.starts_with("\xff\xd8\xff") || bytes.starts_with("\xff\x4f\xff\x51") ||
                                bytes.starts_with(std::string_view("\0\0\0\x0cjP  ", 8));
      if (compressed_.empty() || one_fragment_per_frame || starts_image) compressed_.emplace_back();
      compressed_.back() += bytes;
    }
    require(std::ssize(compressed_) >= header_.frames, DicomStatus::kTruncated);
    require(std::ssize(compressed_) == header_.frames, DicomStatus::kInvalidAttributes);
  }

  /// Reads the red, green and blue lookup tables of a palette image, and scales 16-bit entries to 8 bits.
  void read_palette(const DataSet& data) {
    double highest = 0;
    for (uint16_t c = 0; c < 3; ++c) {
      const std::string_view entries = bytes_of(data, Tag(0x0028, 0x1201 + c));
      require(!entries.empty(), DicomStatus::kUnsupportedPixels);  // a segmented palette
      palette_.emplace_back(bytes_of(data, Tag(0x0028, 0x1101 + c)), entries, stored_.kind == SampleType::kSigned);
      highest = std::max(highest, palette_.back().range().high);
    }
    if (highest > 255)  // the descriptor's bit depth is often wrong
      for (Lut& color : palette_)
        for (double& entry : color.entries) entry /= 256;
  }

  /// Takes each frame's rescale and window from its own functional groups, the shared ones, or the data set (C.7.6.16).
  void read_gray_transforms(const DataSet& data) {
    bool rescales = false;
    const auto update = [&](GrayTransform& transform, const DataSet& source) {
      rescales |= !first_text(source, kRescaleIntercept).empty();
      remark(kNonlinearVoi, first_text(source, kVoiLutFunction) == "SIGMOID" ||
                                (source.FindDataElement(kVoiLutSequence) && first_text(source, kWindowWidth).empty()));
      transform.slope = first_number(source, kRescaleSlope).value_or(transform.slope);
      transform.intercept = first_number(source, kRescaleIntercept).value_or(transform.intercept);
      require(transform.slope != 0, DicomStatus::kInvalidAttributes);
      if (const Window window = window_of(source); window != Window{}) transform.window = window;
    };
    const auto update_from_groups = [&](GrayTransform& transform, const DataSet& groups) {
      for (const Tag& tag : {kPixelValueTransformationSequence, kFrameVoiLutSequence})
        if (const std::vector<DataSet> items = items_of(groups, tag); !items.empty()) update(transform, items[0]);
    };
    GrayTransform shared;
    update(shared, data);
    for (const DataSet& groups : items_of(data, kSharedFunctionalGroups)) update_from_groups(shared, groups);
    transforms_.assign(header_.frames, shared);
    const std::vector<DataSet> per_frame = items_of(data, kPerFrameFunctionalGroups);
    for (size_t i = 0; i < std::min(per_frame.size(), transforms_.size()); ++i)
      update_from_groups(transforms_[i], per_frame[i]);
    if (const std::vector<DataSet> luts = items_of(data, kModalityLutSequence);
        !luts.empty() && stored_.kind != SampleType::kFloat)
      modality_lut_.emplace(bytes_of(luts[0], kLutDescriptor), bytes_of(luts[0], kLutData),
                            stored_.kind == SampleType::kSigned);
    remark(kCtWithoutRescale, first_text(data, kModality) == "CT" && stored_.bits > 8 && !rescales && !modality_lut_);
  }

  /// Decompresses frame `index`, and returns its interleaved samples. Updates type.bits, because a codec may return
  /// another sample size than the file declares.
  std::string decompress(int64_t index, SampleType& type) const {
    if (syntax_ == gdcm::TransferSyntax::RLELossless)
      return decode_rle(compressed_[index], header_.height * header_.width, samples_, type.bits / 8);
    check_compressed_size(gdcm::JPEG2000Codec(), compressed_[index]);
    check_compressed_size(gdcm::JPEGLSCodec(), compressed_[index]);
    gdcm::Fragment fragment;
    std::string padded = compressed_[index];
    padded.resize(padded.size() + padded.size() % 2);
    fragment.SetByteValue(padded.data(), static_cast<uint32_t>(padded.size()));
    const gdcm::SmartPointer<gdcm::SequenceOfFragments> fragments = new gdcm::SequenceOfFragments;
    fragments->AddFragment(fragment);
    gdcm::DataElement element(kPixelData);
    element.SetValue(*fragments);

    Bitmap image;
    image.SetNumberOfDimensions(2);
    image.SetDimension(0, static_cast<unsigned>(header_.width));
    image.SetDimension(1, static_cast<unsigned>(header_.height));
    image.SetPixelFormat(gdcm::PixelFormat(samples_, allocated_.bits, stored_.bits, stored_.bits - 1,
                                           stored_.kind == SampleType::kSigned));
    image.SetPhotometricInterpretation(photometric_);
    image.SetTransferSyntax(syntax_);
    image.SetDataElement(element);
    image.ComputeLossyFlag();  // as a side effect, takes the size and bit depth from the codec's header
    require(image.GetColumns() == header_.width && image.GetRows() == header_.height, DicomStatus::kInvalidAttributes);
    std::string samples(image.GetBufferLength(), '\0');
    require(image.GetBuffer(samples.data()) && !jpeg_lost_data(), DicomStatus::kUndecodable);
    type.bits = image.GetPixelFormat().GetBitsAllocated();
    require(type.is_supported() && std::ssize(samples) * 8 == header_.height * header_.width * samples_ * type.bits,
            DicomStatus::kUndecodable);
    return samples;
  }

  /// Returns the stored values [height, width, samples] of a frame.
  std::vector<double> stored_values(int64_t index) const {
    const int64_t pixels = header_.height * header_.width;
    std::vector<double> values;
    if (allocated_.bits == 1) {  // least significant bit first, and no padding between frames
      const std::string_view bytes = bytes_of(pixels_);
      for (int64_t bit = index * pixels; bit < (index + 1) * pixels; ++bit)
        values.push_back(bytes[bit / 8] >> bit % 8 & 1);
      return values;
    }
    SampleType type = allocated_;
    const bool native = compressed_.empty();
    const int64_t frame_bytes = native_frame_bits() / 8;
    std::string bytes =
        native ? std::string(bytes_of(pixels_).substr(index * frame_bytes, frame_bytes)) : decompress(index, type);
    // GDCM swaps big-endian data in 16-bit words, so the halves of 32-bit samples are still to be exchanged.
    if (type == SampleType{.bits = 32} && syntax_ == gdcm::TransferSyntax::ExplicitVRBigEndian)
      for (size_t i = 0; i < bytes.size(); i += 4) std::rotate(&bytes[i], &bytes[i + 2], &bytes[i] + 4);

    values.resize(pixels * samples_);
    for_each_sample(bytes.data(), type, std::ssize(bytes) * 8 / type.bits, [&](int64_t i, double value) {
      if (type.kind != SampleType::kFloat) {
        // Keep only the stored bits, since the others may hold overlays, and extend the sign.
        const int64_t levels = int64_t{1} << stored_.bits;
        const int64_t stored_bits = (static_cast<int64_t>(value) >> shift_) & (levels - 1);
        const bool is_negative = stored_.kind == SampleType::kSigned && 2 * stored_bits >= levels;
        value = static_cast<double>(is_negative ? stored_bits - levels : stored_bits);
      }
      if (!subsampled_) {
        values[native && planar_ ? i % pixels * samples_ + i / pixels : i] = value;
        return;
      }
      // Each four samples (Y1, Y2, Cb, Cr) become two pixels (Y1, Cb, Cr, Y2, Cb, Cr).
      const int64_t pair = i / 4 * 6;
      const int64_t k = i % 4;
      if (k < 2)
        values[pair + 3 * k] = value;
      else
        values[pair + k - 1] = values[pair + k + 2] = value;
    });
    return values;
  }

  struct Bitmap : gdcm::Bitmap {
    using gdcm::Bitmap::ComputeLossyFlag;
  };

  const gdcm::DataElement& pixels_;
  gdcm::TransferSyntax syntax_;
  DicomReply header_;
  int samples_ = 1;       ///< per pixel
  SampleType allocated_;  ///< the cell that holds a sample
  SampleType stored_;     ///< the sample, in its low bits unless `shift_` is set
  int shift_ = 0;         ///< number of unused bits below the sample
  Window padding_;        ///< stored values, in either order
  Photometric::PIType photometric_ = Photometric::MONOCHROME2;
  bool planar_ = false;
  bool subsampled_ = false;
  std::vector<std::string> compressed_;    ///< per frame; empty for native pixel data
  std::vector<GrayTransform> transforms_;  ///< per frame; empty for color
  std::optional<Lut> modality_lut_;
  std::vector<Lut> palette_;  ///< red, green and blue, in [0, 256)
};

/// Decodes and sends the frames of `image`, whose file has `file_bytes`, until the plugin is gone. Throws DicomStatus.
void send_all_frames(const DicomImage& image, size_t file_bytes) {
  const DicomReply& header = image.header();
  const int64_t pixels = header.height * header.width;
  require(pixels <= kMaxFramePixels, DicomStatus::kInvalidAttributes);
  for (int64_t i = 0; i < header.frames; ++i) {
    // OpenJPEG starts a thread on each core.
    limit_resources(file_bytes + pixels * header.channels * sizeof(float), std::thread::hardware_concurrency());
    if (!image.send_frame(i)) break;
  }
}

/// Returns why the data set `data` has no pixel data. `declared` is the kind of object that the file's header names.
DicomStatus status_without_pixels(const gdcm::MediaStorage& declared, const DataSet& data) {
  if (declared == gdcm::MediaStorage::MediaStorageDirectoryStorage) return DicomStatus::kDirectory;
  const gdcm::MediaStorage kind = declared.IsUndefined() ? data.GetMediaStorage() : declared;
  const bool is_known_non_image =
      kind == gdcm::MediaStorage::MRSpectroscopyStorage || (!kind.IsUndefined() && !gdcm::MediaStorage::IsImage(kind));
  const bool is_unknown_without_size = kind.IsUndefined() && !data.IsEmpty() && !data.FindDataElement(kRows);
  // An image without pixel data was cut between two attributes.
  return is_known_non_image || is_unknown_without_size ? DicomStatus::kNoPixels : DicomStatus::kTruncated;
}

/// Parses `file`, and sends its header and, if requested, its frames. Returns false if a decompressor has run, after
/// which the process should be replaced. Throws DicomStatus, or whatever GDCM throws.
bool answer(const DicomRequest& request, std::string& file) {
  MemoryBuffer buffer(file);
  std::istream stream(&buffer);
  gdcm::Reader reader;
  reader.SetStream(stream);
  require(reader.Read(), buffer.overrun() ? DicomStatus::kTruncated : DicomStatus::kUnreadable);
  const DataSet& data = reader.GetFile().GetDataSet();
  const gdcm::TransferSyntax& syntax = reader.GetFile().GetHeader().GetDataSetTransferSyntax();
  require(
      syntax == gdcm::TransferSyntax::DeflatedExplicitVRLittleEndian ? is_deflate_complete(file) : !buffer.overrun(),
      DicomStatus::kTruncated);

  for (const Tag& tag : {kPixelData, kFloatPixelData, kDoubleFloatPixelData}) {
    if (!data.FindDataElement(tag)) continue;
    const DicomImage image(data, data.GetDataElement(tag), syntax);
    if (!send_all(kSocket, &image.header(), sizeof(DicomReply)) || !request.wants_frames) return true;
    send_all_frames(image, file.size());
    const bool has_decompressed = syntax.IsEncapsulated();
    return !has_decompressed;
  }
  throw status_without_pixels(reader.GetFile().GetHeader().GetMediaStorage(), data);
}

/// Answers requests in a forked process. Returns false if the plugin is gone. Returns true when a fresh process should
/// take over: after a failure, a compressed file or 100 requests, any of which may have corrupted or leaked memory.
bool serve() {
  constexpr int kMaxRequests = 100;
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  dup2(memfd_create("stderr", 0), STDERR_FILENO);  // the libraries' messages may quote attributes
  dup2(STDERR_FILENO, STDOUT_FILENO);
  DicomReply failure;
  for (int i = 0; i < kMaxRequests && failure.status == DicomStatus::kOk; ++i) {
    DicomRequest request;
    if (!receive_all(kSocket, &request, sizeof request)) return false;
    limit_resources(request.file_bytes);
    std::string file(request.file_bytes, '\0');
    if (!receive_all(kSocket, file.data(), file.size())) return false;
    try {
      if (!answer(request, file)) break;
    } catch (DicomStatus status) {
      failure.status = status;
    } catch (...) {
      failure.status = DicomStatus::kUnreadable;
    }
  }
  return failure.status == DicomStatus::kOk || send_all(kSocket, &failure, sizeof failure);
}

}  // namespace
}  // namespace agon

/// Tells the plugin that the decoder is ready, and then forks one serve() process after another until the plugin is
/// gone.
int main() {
  using namespace agon;
  prctl(PR_SET_DUMPABLE, 0);  // a core dump would hold the patient's attributes
  mallopt(M_PERTURB, 0xff);   // zeroes new memory, so that a codec's unwritten pixels cannot hold attributes either
  mallopt(M_MMAP_THRESHOLD, 1 << 25);  // reuses memory: page faults would take most of the time
  mallopt(M_TRIM_THRESHOLD, 1 << 26);
  std::signal(SIGCHLD, SIG_DFL);
  for (const int signal : {SIGINT, SIGTERM, SIGHUP, SIGUSR1})
    std::signal(signal, SIG_IGN);  // these are for agon to handle
  sigset_t none;
  sigemptyset(&none);
  sigprocmask(SIG_SETMASK, &none, nullptr);
  gdcm::Trace::WarningOff();
  gdcm::Trace::ErrorOff();
  if (!send_all(kSocket, "!", 1)) return 2;
  for (int status = 0; status == 0;) {
    const pid_t child = fork();
    if (child == 0) _exit(serve() ? 0 : 1);
    if (child < 0 || waitpid(child, &status, 0) < 0) return 1;
  }
  return 0;
}
