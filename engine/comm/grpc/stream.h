#pragma once

// The wire format (frames) and the bidirectional gRPC stream that carries it.

#include <grpcpp/impl/call_op_set.h>
#include <grpcpp/support/byte_buffer.h>
#include <grpcpp/support/slice.h>
#include <grpcpp/support/status.h>

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <deque>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "engine/comm/rendezvous.h"

namespace agon {

using Seconds = std::chrono::duration<double>;
using Time = std::chrono::steady_clock;

/// Identifies the protocol between processes. The server rejects a peer with a different version.
/// Bump it whenever the frames, the handshake or the run manifest change. This includes the settings keys in the
/// manifest, and the layout and order of the messages that data frames carry.
inline constexpr int kProtocolVersion = 5;
/// Precedes the version number in protocol_tag().
inline constexpr const char* kProtocolTagPrefix = "protocol version ";

/// Returns the first field of the kJoinRequest frame. Its format and position must stay the same in all versions, so
/// that any two of them can report a mismatch.
inline std::string protocol_tag() { return kProtocolTagPrefix + std::to_string(kProtocolVersion); }

/// Identifies a frame, and defines its Header::value and its payload.
enum class FrameType : int32_t {
  kJoinRequest,   ///< value: JoinRequest::participates; payload: protocol_tag(), name and metadata, NUL-separated
  kJoinResponse,  ///< payload: JoinResponse::payload
  kStart,  ///< to: the receiver's rank; from: number of ranks; value: JoinResponse::iteration; payload: absent ranks
  kData,   ///< payload: a chunk of the messages between two ranks, each prefixed with its int64 length
  kHeartbeat,        ///< sent in both directions ten times a second
  kFailure,          ///< a rank has failed; payload: all absent ranks
  kReady,            ///< the sender has entered the final barrier; value: its generation
  kAllReady,         ///< releases the final barrier; later failures are ignored
  kControlRequest,   ///< value: the request passed to sync_control()
  kQueryIteration,   ///< asks every rank for its current iteration; none starts another before kDecision
  kIteration,        ///< value: the reply to kQueryIteration
  kRejoin,           ///< value: a rank that rejoins at the iteration of the next kDecision
  kDecision,         ///< to: the winning control request; value: the iteration after which it takes effect
  kRejoinConfirmed,  ///< from rank 0: all ranks know of the rejoined sites
  kDone,             ///< the run has finished successfully
  kAbort,            ///< terminates all ranks; value: the exit code
  kProgress,         ///< value: the sender's iteration or, from the coordinator, the minimum over all ranks
  kEvict,            ///< from rank 0; value: a rank that sent a message of the wrong size
};

/// Holds the first 24 bytes of every frame.
struct Header {
  FrameType type;          ///< determines the meaning of the other fields
  int32_t from = 0;        ///< source rank of kData
  int32_t to = 0;          ///< destination rank of kData
  int32_t generation = 0;  ///< failures that the sender has handled; receivers discard data of older generations
  int64_t value = 0;       ///< see FrameType
};

// Headers are sent as raw bytes.
static_assert(std::endian::native == std::endian::little, "the wire format is little-endian");
static_assert(sizeof(Header) == 24 && offsetof(Header, from) == 4 && offsetof(Header, to) == 8 &&
                  offsetof(Header, generation) == 12 && offsetof(Header, value) == 16,
              "the frame header changed: bump kProtocolVersion");
static_assert(static_cast<int>(FrameType::kJoinRequest) == 0 && static_cast<int>(FrameType::kEvict) == 17,
              "the frame types changed: bump kProtocolVersion");

/// Limits the message bytes in a data frame. Long messages are split so that heartbeats can pass between the chunks.
inline constexpr size_t kChunkBytes = size_t{1} << 18;
/// Limits the size of an incoming frame.
inline constexpr int kMaxFrameBytes = 4 << 20;

/// Returns how long a process tries to reach rank 0, and how long rank 0 waits for the next launched rank. Launches on
/// several machines get longer, because they start slowly.
inline Seconds rendezvous_timeout(const Address& address) {
  return Seconds(address.launched && !is_localhost(address.host) ? 60 : 10);
}

using Slices = std::vector<grpc::Slice>;

/// Builds a frame. `slices` holds a placeholder for the header, followed by the payload.
inline grpc::ByteBuffer make_frame(const Header& header, Slices slices = Slices(1)) {
  slices.front() = grpc::Slice(&header, sizeof(header));
  return {slices.data(), slices.size()};
}
/// Builds a frame with a text payload.
inline grpc::ByteBuffer make_frame(const Header& header, const std::string& text) {
  return make_frame(header, Slices{grpc::Slice(), grpc::Slice(text)});
}

/// Splits a frame into its header and its payload (`slices`). Returns false if the frame is too short.
inline bool parse_frame(const grpc::ByteBuffer& frame, Header& header, Slices& slices) {
  if (frame.Length() < sizeof(Header) || !frame.Dump(&slices).ok()) return false;
  size_t got = 0;
  for (grpc::Slice& slice : slices) {
    const size_t part = std::min(slice.size(), sizeof(Header) - got);
    std::memcpy(reinterpret_cast<char*>(&header) + got, slice.begin(), part);
    slice = slice.sub(part, slice.size());
    if ((got += part) == sizeof(Header)) break;
  }
  return true;
}
/// Builds a frame with a list of ranks as its payload.
inline grpc::ByteBuffer make_frame(const Header& header, const std::vector<int32_t>& ranks) {
  return make_frame(header, Slices{grpc::Slice(), grpc::Slice(ranks.data(), ranks.size() * sizeof(int32_t))});
}
/// Returns a payload as one string.
inline std::string payload_text(const Slices& slices) {
  std::string text;
  for (const grpc::Slice& slice : slices) text.append(slice.begin(), slice.end());
  return text;
}

/// Returns the ranks that a payload lists.
inline std::set<int> payload_ranks(const Slices& slices) {
  const std::string text = payload_text(slices);
  std::vector<int32_t> ranks(text.size() / sizeof(int32_t));
  text.copy(reinterpret_cast<char*>(ranks.data()), ranks.size() * sizeof(int32_t));
  return {ranks.begin(), ranks.end()};
}

/// Accepts outgoing frames.
class Sink {
 public:
  virtual ~Sink() = default;
  /// Queues a frame. Control frames (`data` = false) overtake queued data frames.
  virtual void send(grpc::ByteBuffer frame, bool data = false) = 0;
  /// Closes the connection with `status`. Later frames are dropped.
  virtual void close(const grpc::Status& status) = 0;
};

/// Implements one end of a bidirectional stream on top of a gRPC client or server reactor.
template <class Reactor>
class Stream : public Reactor, public Sink {
 public:
  void send(grpc::ByteBuffer frame, bool data = false) override {
    const std::lock_guard lock(mutex_);
    if (closed_ || writes_ended_) return;
    (data ? data_ : control_).emplace_back().Swap(&frame);
    if (!writing_) write();
  }
  /// Returns whether all queued frames have been written.
  bool idle() {
    const std::lock_guard lock(mutex_);
    return !writing_;
  }

 protected:
  /// Handles an incoming frame. Calls never overlap.
  virtual void on_frame(grpc::ByteBuffer frame) = 0;
  /// Handles the end of the incoming frames.
  virtual void on_end() = 0;

  /// Starts reading the next frame.
  void read() {
    const std::lock_guard lock(mutex_);
    if (!closed_) this->StartRead(&read_);
  }
  /// Stops accepting frames and runs `last`, unless writing has already ended.
  template <class Last>
  void end_writing(Last last) {
    const std::lock_guard lock(mutex_);
    if (closed_ || writes_ended_) return;
    writes_ended_ = true;
    last();
  }
  /// Drops the queued frames and runs `last`, on the first call only. No read or write starts afterwards.
  template <class Last>
  void close_once(Last last) {
    const std::lock_guard lock(mutex_);
    if (closed_) return;
    closed_ = true;
    control_.clear();
    data_.clear();
    last();
  }

  void OnReadDone(bool ok) override {
    if (!ok) return on_end();
    grpc::ByteBuffer frame;
    frame.Swap(&read_);
    on_frame(std::move(frame));
    read();
  }
  void OnWriteDone(bool ok) override {
    const std::lock_guard lock(mutex_);
    written_.Clear();
    writing_ = false;
    if (!ok) {
      writes_ended_ = true;
      control_.clear();
      data_.clear();
    }
    if (ok && !closed_) write();
  }

 private:
  /// Starts writing the next queued frame, control frames first.
  void write() {
    const bool data = control_.empty();
    std::deque<grpc::ByteBuffer>& queue = data ? data_ : control_;
    if (queue.empty()) return;
    written_.Swap(&queue.front());
    queue.pop_front();
    writing_ = true;
    // A control frame completes when the kernel has it, a data frame as soon as gRPC can accept more.
    this->StartWrite(&written_, data ? grpc::WriteOptions() : grpc::WriteOptions().set_write_through());
  }

  std::recursive_mutex mutex_;  // recursive, because gRPC may run callbacks inline
  std::deque<grpc::ByteBuffer> control_;
  std::deque<grpc::ByteBuffer> data_;
  grpc::ByteBuffer read_;
  grpc::ByteBuffer written_;
  bool writing_ = false;
  bool writes_ended_ = false;
  bool closed_ = false;
};

}  // namespace agon
