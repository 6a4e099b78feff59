#pragma once

// The messages between the DICOM plugin and its decoder process, which share a socket. The plugin sends a DicomRequest
// and the file. The decoder answers with a DicomReply; if frames were requested, each one follows as another DicomReply
// and its samples. No text of a file leaves the decoder, so no DICOM attribute can reach a message.

#include <sys/socket.h>

#include <cerrno>
#include <cstdint>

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

/// Describes a file, and then each of its frames.
struct DicomReply {
  DicomStatus status = DicomStatus::kOk;
  int32_t deep = 0;
  int64_t frames = 0;
  int64_t height = 0;
  int64_t width = 0;
  int64_t channels = 0;
  int64_t inverted = 0;
  Window window;  ///< {0, 0}: none
  Window range;
  uint64_t patient = 0;       ///< see ImageHeader::patient
  int32_t nonlinear_voi = 0;  ///< the file has a VOI LUT without a window, or a sigmoid window
  int32_t burned_in = 0;      ///< the file declares that its pixels contain identifying text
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
