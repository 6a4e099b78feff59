// Decodes DICOM by passing files to agon-dicom-decoder (dicom_decoder.cpp). GDCM aborts or crashes on many corrupt
// files, so it runs in a process of its own.
#include <dlfcn.h>
#include <gdcmConfigure.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstring>
#include <memory>
#include <mutex>

#include "datasets/convert/codecs/codec.h"
#include "datasets/convert/codecs/dicom_protocol.h"
#include "datasets/image/samples.h"
#include "kernels/error.h"

namespace agon {
namespace {

constexpr int64_t kMaxPixelsPerByte = 1 << 16;  // blank frames in JPEG 2000 or JPEG-LS

/// Returns the path of the decoder, which lies beside this plugin.
std::string decoder_path() {
  Dl_info info{};
  dladdr(reinterpret_cast<const void*>(&decoder_path), &info);
  const std::string plugin = info.dli_fname;
  return plugin.substr(0, plugin.rfind('/') + 1) + "agon-dicom-decoder";
}

/// Owns a decoder process. It ends when its socket is closed, so it never outlives agon.
class Decoder {
 public:
  /// Starts the process with a socket as its standard input, and waits for its first byte. Throws Error(kRun) on
  /// failure.
  Decoder() {
    std::string path = decoder_path();
    std::string libraries = "LD_LIBRARY_PATH=";
    if (const char* folders = std::getenv("LD_LIBRARY_PATH")) libraries += folders;
    char* arguments[] = {path.data(), nullptr};
    char* environment[] = {libraries.data(), nullptr};
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0)
      fail(ErrorCode::kRun, "cannot start {}: {}", path, std::strerror(errno));
    socket_ = ends[0];
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, ends[1], STDIN_FILENO);
    const int error = posix_spawn(&process_, path.c_str(), &actions, nullptr, arguments, environment);
    posix_spawn_file_actions_destroy(&actions);
    close(ends[1]);
    if (char ready; error != 0 || !receive_all(socket_, &ready, 1)) {
      close(socket_);
      if (error == 0) waitpid(process_, nullptr, 0);
      fail(ErrorCode::kRun, "cannot start {}: {}; run tools/quickstart on this machine", path,
           error != 0 ? std::strerror(error) : "it ended at once");
    }
  }
  ~Decoder() {
    close(socket_);
    kill(process_, SIGKILL);
    waitpid(process_, nullptr, 0);
  }
  Decoder(const Decoder&) = delete;
  Decoder& operator=(const Decoder&) = delete;

  int socket() const { return socket_; }

 private:
  int socket_ = -1;
  pid_t process_ = 0;
};

/// Keeps idle decoders, because GDCM takes longer to start than to decode a file.
class DecoderPool {
 public:
  std::unique_ptr<Decoder> take() {
    std::unique_lock lock(mutex_);
    if (idle_.empty()) {
      lock.unlock();
      return std::make_unique<Decoder>();
    }
    std::unique_ptr<Decoder> decoder = std::move(idle_.back());
    idle_.pop_back();
    return decoder;
  }
  void give_back(std::unique_ptr<Decoder> decoder) {
    const std::lock_guard lock(mutex_);
    idle_.push_back(std::move(decoder));
  }

 private:
  std::mutex mutex_;
  std::vector<std::unique_ptr<Decoder>> idle_;
};

/// Throws Error(kData) if `status` reports a failure. A valid file without pixels is no failure.
void check_status(DicomStatus status, const DecodeJob& job) {
  switch (status) {
    case DicomStatus::kOk:
    case DicomStatus::kDirectory:
    case DicomStatus::kNoPixels:
      return;
    case DicomStatus::kTruncated:
      job.corrupt("its pixel data are missing or incomplete");
    case DicomStatus::kInvalidAttributes:
      job.corrupt("the attributes that describe its pixels are invalid");
    case DicomStatus::kUndecodable:
      job.corrupt("its compressed pixel data cannot be decoded");
    case DicomStatus::kUnsupportedSyntax:
      job.unsupported("a transfer syntax such as video or JPEG XL", "export it uncompressed");
    case DicomStatus::kUnsupportedPixels:
      job.unsupported("an unusual bit depth, color space or palette", "export it as gray or RGB");
    default:
      job.corrupt("invalid DICOM structure");
  }
}

constexpr std::pair<DicomRemark, const char*> kRemarks[] = {
    {kNonlinearVoi, "a linear window replaces the VOI LUT or sigmoid"},
    {kInverseShape, "MONOCHROME2 is inverted, because the Presentation LUT Shape is INVERSE"},
    {kIdentityShape, "MONOCHROME1 is inverted, although the Presentation LUT Shape is IDENTITY"},
    {kShiftedBits, "the values are taken from the upper bits, as High Bit declares"},
    {kCtWithoutRescale, "a CT image has no Rescale Intercept, so its stored values are used"},
    {kPadded, "pixels with the Pixel Padding Value are black, and do not count for the window"}};

/// Converts the decoder's description of a file to an ImageHeader.
ImageHeader header_of(const DicomReply& reply) {
  ImageHeader header{.frames = reply.frames,
                     .height = reply.height,
                     .width = reply.width,
                     .channels = reply.channels == 3 ? 3 : 1,
                     .is_high_depth = reply.is_high_depth != 0,
                     .patient = reply.patient,
                     .pixel_aspect = reply.pixel_aspect,
                     .pixel_width = reply.pixel_width,
                     .has_burned_in_text = (reply.remarks & kBurnedIn) != 0,
                     .is_accessory = (reply.remarks & kAccessory) != 0};
  for (const auto& [bit, text] : kRemarks)
    if (reply.remarks & bit) header.remarks.push_back(text);
  const auto text_of = [](size_t term) { return term > 0 && term < std::size(kDicomTerms) ? kDicomTerms[term] : ""; };
  header.declared.modality = text_of(reply.modality);
  header.declared.units = text_of(reply.units);
  header.declared.intent = text_of(reply.intent);
  header.declared.orientation = orientation_text(reply.right, reply.down);
  return header;
}

/// Sends the job's file to `decoder`, and passes the header and the frames that come back on to `job`. `reply` keeps
/// the last reply, so that the caller can tell after an exception whether the decoder is still usable.
void decode_with(const Decoder& decoder, DecodeJob& job, DicomReply& reply) {
  const auto check = [&](bool alive) {
    if (!alive) job.corrupt("GDCM crashed on it, or exceeded its limits of time and memory");
  };
  const DicomRequest request{.file_bytes = job.file().size(), .wants_frames = job.wants_frames()};
  check(send_all(decoder.socket(), &request, sizeof request) &&
        send_all(decoder.socket(), job.file().data(), job.file().size()) &&
        receive_all(decoder.socket(), &reply, sizeof reply));
  check_status(reply.status, job);
  if (reply.status != DicomStatus::kOk) {
    job.start(
        {.frames = 0,
         .note = reply.status == DicomStatus::kDirectory ? "a DICOMDIR is an index without pixels"
                                                         : "a DICOM file without pixels, such as a report or a plan"},
        kMaxPixelsPerByte);
    return;
  }
  const ImageHeader header = header_of(reply);
  if (!job.start(header, kMaxPixelsPerByte)) return;
  const size_t samples = header.height * header.width * header.channels;
  for (int64_t i = 0; i < header.frames; ++i) {
    check(receive_all(decoder.socket(), &reply, sizeof reply));
    check_status(reply.status, job);
    Frame frame{.pixels = std::vector<uint8_t>(header.is_high_depth ? 0 : samples),
                .values = std::vector<float>(header.is_high_depth ? samples : 0),
                .window = reply.window,
                .range = reply.range,
                .inverted = reply.inverted != 0,
                .padding = reply.remarks & kPadded ? std::optional(reply.padding) : std::nullopt};
    check(receive_all(decoder.socket(), frame.pixels.data(), frame.pixels.size()) &&
          receive_all(decoder.socket(), frame.values.data(), frame.values.size() * sizeof(float)));
    job.emit(std::move(frame));
  }
}

/// Implements ImageCodec::decode for DICOM, with a decoder process from a shared pool.
void decode(DecodeJob& job) {
  static DecoderPool pool;
  std::unique_ptr<Decoder> decoder = pool.take();
  DicomReply reply;
  try {
    decode_with(*decoder, job, reply);
  } catch (...) {
    // A decoder that has reported a failure awaits the next file; after any other exception its state is unknown.
    if (reply.status != DicomStatus::kOk) pool.give_back(std::move(decoder));
    throw;
  }
  pool.give_back(std::move(decoder));
}

std::string library() {
  try {
    const Decoder decoder;
    return "GDCM " GDCM_VERSION;
  } catch (const Error& error) {
    return fmt::format("none: {}", error.what());
  }
}

}  // namespace
}  // namespace agon

extern "C" const void* agon_image_codec() {
  static const agon::ImageCodec codec{AGON_PLUGIN_ABI, agon::decode, agon::library};
  return &codec;
}
