#pragma once

// Frames, and how they travel: the messages of a gRPC stream, as either end of it sees them.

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

/// Version of the protocol between processes. The server refuses a peer with a different version.
/// Bump it whenever the frames, the handshake or the run manifest change. This includes the settings keys in the
/// manifest, and the layout and order of the messages that data frames carry.
inline constexpr int kProtocolVersion = 1;
inline constexpr const char* kProtocolTagPrefix = "protocol version ";

/// Returns the first field of the kHello frame. Its format and position must stay the same in all versions, so that any
/// two of them can report a mismatch.
inline std::string protocol_tag() { return kProtocolTagPrefix + std::to_string(kProtocolVersion); }

/// What a frame says, and what its `value` and its bytes are.
enum class FrameType : int32_t {
  kHello,   ///< a visitor's first; value: whether it stays; bytes: protocol_tag(), its name and what it holds
  kAnswer,  ///< to a visitor; bytes: the server's answer
  kBegin,   ///< all are there; to: the receiver's rank; from: how many ranks there are; value, bytes: see kBack, kLost
  kData,    ///< a part of the messages between two ranks, each of them after its length
  kHere,    ///< a sign of life
  kLost,    ///< bytes: all ranks that are absent now
  kReady,   ///< everything is done; value: the losses that the sender has settled
  kAllReady,  ///< from now on nobody is missed
  kWish,      ///< value: the wish
  kWhere,     ///< asks all for the iteration that they began last; they begin no other before kAgreed
  kAt,        ///< value: that iteration
  kBack,      ///< value: a rank that takes part again after the iteration of the next kAgreed
  kAgreed,    ///< value: the iteration after which the wish `to` is granted
  kMet,       ///< of the first: those who came back take part
  kDone,      ///< the run has ended well
  kAbandon,   ///< all end at once; value: the exit code
  kPace,      ///< value: the iteration that the sender begins; of the hub: the least of these
  kWrong,     ///< of the first: value: a rank that did not send what it should
};

struct Header {
  FrameType word;
  int32_t from = 0, to = 0;
  int32_t settled = 0;  ///< losses that the sender of data counts on
  int64_t value = 0;
};

// Headers are sent as raw bytes.
static_assert(std::endian::native == std::endian::little, "the wire format is little-endian");
static_assert(sizeof(Header) == 24 && offsetof(Header, from) == 4 && offsetof(Header, to) == 8 &&
                  offsetof(Header, settled) == 12 && offsetof(Header, value) == 16,
              "the frame header changed: bump kProtocolVersion");
static_assert(static_cast<int>(FrameType::kHello) == 0 && static_cast<int>(FrameType::kWrong) == 17,
              "the frame types changed: bump kProtocolVersion");

inline constexpr size_t kPiece = size_t{1} << 18;  ///< bytes of a frame; messages go in several, between signs of life
inline constexpr int kMaxBytes = 4 << 20;          ///< of a frame that is let in

/// How long a process looks for the first one, and the first one waits for the next of those that were launched with
/// it: other machines may take long to start them.
inline Seconds timeout_with(const Address& address) {
  return Seconds(address.launched && !is_this_machine(address.host) ? 60 : 10);
}

using Slices = std::vector<grpc::Slice>;

/// A frame with these bytes; `slices` has room for the header in front.
inline grpc::ByteBuffer frame_of(const Header& header, Slices slices = Slices(1)) {
  slices.front() = grpc::Slice(&header, sizeof(header));
  return {slices.data(), slices.size()};
}
inline grpc::ByteBuffer frame_of(const Header& header, const std::string& text) {
  return frame_of(header, Slices{grpc::Slice(), grpc::Slice(text)});
}

/// Takes the header from a frame and leaves the rest in `slices`. False if the frame is too short.
inline bool open_frame(const grpc::ByteBuffer& frame, Header& header, Slices& slices) {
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
inline grpc::ByteBuffer frame_of(const Header& header, const std::vector<int32_t>& ranks) {
  return frame_of(header, Slices{grpc::Slice(), grpc::Slice(ranks.data(), ranks.size() * sizeof(int32_t))});
}
inline std::string text_of(const Slices& slices) {
  std::string text;
  for (const grpc::Slice& slice : slices) text.append(slice.begin(), slice.end());
  return text;
}

inline std::set<int> ranks_of(const Slices& slices) {
  const std::string text = text_of(slices);
  std::vector<int32_t> ranks(text.size() / sizeof(int32_t));
  text.copy(reinterpret_cast<char*>(ranks.data()), ranks.size() * sizeof(int32_t));
  return {ranks.begin(), ranks.end()};
}

/// Where frames go.
class Sink {
 public:
  virtual ~Sink() = default;
  /// Frames other than data overtake these.
  virtual void send(grpc::ByteBuffer frame, bool data = false) = 0;
  /// The other end hears why. Nothing is sent any more.
  virtual void close(const grpc::Status& why) = 0;
};

/// One end of a stream: the reactor of a call's client or server.
template <class Reactor>
class Stream : public Reactor, public Sink {
 public:
  void send(grpc::ByteBuffer frame, bool data = false) override {
    const std::lock_guard lock(mutex_);
    if (closed_ || mute_) return;
    (data ? data_ : words_).emplace_back().Swap(&frame);
    if (!writing_) write();
  }
  bool idle() {  ///< everything was written
    const std::lock_guard lock(mutex_);
    return !writing_;
  }

 protected:
  virtual void hear(grpc::ByteBuffer frame) = 0;  ///< called for one frame after the other
  virtual void stop() = 0;                        ///< called once, when no more frames come

  void read() {
    const std::lock_guard lock(mutex_);
    if (!closed_) this->StartRead(&read_);
  }
  /// Runs `last` after the last write, unless the stream is broken.
  template <class Last>
  void end_writing(Last last) {
    const std::lock_guard lock(mutex_);
    if (closed_ || mute_) return;
    mute_ = true;
    last();
  }
  /// Runs `last` unless that was done before: no operation begins after it.
  template <class Last>
  void shut(Last last) {
    const std::lock_guard lock(mutex_);
    if (closed_) return;
    closed_ = true, words_.clear(), data_.clear();
    last();
  }

  void OnReadDone(bool ok) override {
    if (!ok) return stop();
    grpc::ByteBuffer frame;
    frame.Swap(&read_);
    hear(std::move(frame));
    read();
  }
  void OnWriteDone(bool ok) override {
    const std::lock_guard lock(mutex_);
    written_.Clear();
    writing_ = false;
    if (!ok) mute_ = true, words_.clear(), data_.clear();
    if (ok && !closed_) write();
  }

 private:
  void write() {
    const bool data = words_.empty();
    std::deque<grpc::ByteBuffer>& queue = data ? data_ : words_;
    if (queue.empty()) return;
    written_.Swap(&queue.front());
    queue.pop_front();
    writing_ = true;
    // Words count as written when the system has them, data as soon as gRPC can take more.
    this->StartWrite(&written_, data ? grpc::WriteOptions() : grpc::WriteOptions().set_write_through());
  }

  std::recursive_mutex mutex_;  // gRPC may call back at once
  std::deque<grpc::ByteBuffer> words_, data_;
  grpc::ByteBuffer read_, written_;
  bool writing_ = false, mute_ = false, closed_ = false;
};

}  // namespace agon
