#pragma once

// The messages between the DICOM plugin and its decoder process, which share a socket. The plugin sends a DicomRequest
// and the file. The decoder answers with a DicomReply; if frames were requested, each one follows as another DicomReply
// and its samples. No text of a file leaves the decoder, so no DICOM attribute can reach a message.

#include <sys/socket.h>

#include <cerrno>
#include <cstdint>
#include <string_view>

#include "datasets/dataset.h"

namespace agon {

struct DicomRequest {
  uint64_t file_bytes = 0;
  uint64_t wants_frames = 0;
};

enum class DicomStatus : int32_t {
  kOk,
  kDirectory,
  kNoPixels,
  kUnreadable,
  kTruncated,
  kInvalidAttributes,
  kUndecodable,
  kUnsupportedSyntax,
  kUnsupportedPixels,
};

/// Lists the values of the attributes Modality, Units and Presentation Intent Type that the decoder recognizes. It
/// reports an index into this list, so that no text of a file leaves it; 0 stands for any other value.
constexpr std::string_view kDicomTerms[] = {"",
                                            "CR",
                                            "CT",
                                            "DX",
                                            "ES",
                                            "IO",
                                            "IVUS",
                                            "MG",
                                            "MR",
                                            "NM",
                                            "OCT",
                                            "OP",
                                            "OPT",
                                            "OT",
                                            "PT",
                                            "PX",
                                            "RF",
                                            "SEG",
                                            "SM",
                                            "US",
                                            "XA",
                                            "XC",
                                            "RTDOSE",
                                            "RTIMAGE",
                                            "BQML",
                                            "CNTS",
                                            "GML",
                                            "PROPCNTS",
                                            "FOR PRESENTATION",
                                            "FOR PROCESSING"};

/// Lists the bits of DicomReply::remarks.
enum DicomRemark : uint32_t {
  kBurnedIn = 1,       ///< the file declares that its pixels contain identifying text
  kNonlinearVoi = 2,   ///< it has a VOI LUT without a window, or a sigmoid window
  kInverseShape = 4,   ///< MONOCHROME2 with the Presentation LUT Shape INVERSE
  kIdentityShape = 8,  ///< MONOCHROME1 with the Presentation LUT Shape IDENTITY
  kShiftedBits = 16,   ///< High Bit is above Bits Stored - 1
  kCtWithoutRescale = 32,
  kPadded = 64,      ///< DicomReply::padding is set
  kAccessory = 128,  ///< see ImageHeader::is_accessory
};

/// Describes a file, and then each of its frames.
struct DicomReply {
  DicomStatus status = DicomStatus::kOk;
  int32_t is_high_depth = 0;
  int64_t frames = 0;
  int64_t height = 0;
  int64_t width = 0;
  int64_t channels = 0;
  int64_t inverted = 0;
  Window window;  ///< {0, 0}: none
  Window range;
  uint64_t patient = 0;     ///< see ImageHeader::patient
  Window padding;           ///< see Frame::padding
  double pixel_aspect = 1;  ///< see ImageHeader
  double pixel_width = 0;
  uint32_t remarks = 0;
  uint32_t modality = 0, units = 0, intent = 0;  ///< indices into kDicomTerms
  int32_t right = -1, down = -1;                 ///< indices into kDirections
};

/// Sends `size` bytes. Returns false if the peer is gone.
inline bool send_all(int socket, const void* data, size_t size) {
  for (size_t done = 0; done < size;) {
    const ssize_t count = send(socket, static_cast<const char*>(data) + done, size - done, MSG_NOSIGNAL);
    if (count < 0 && errno != EINTR) return false;
    if (count > 0) done += count;
  }
  return true;
}

/// Receives `size` bytes. Returns false if the peer is gone.
inline bool receive_all(int socket, void* data, size_t size) {
  for (size_t done = 0; done < size;) {
    const ssize_t count = recv(socket, static_cast<char*>(data) + done, size - done, 0);
    if (count == 0 || (count < 0 && errno != EINTR)) return false;
    if (count > 0) done += count;
  }
  return true;
}

}  // namespace agon
