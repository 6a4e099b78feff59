#pragma once

// The limits of the protocol (protocol.proto), and what both sides share. Independent of gRPC.

#include <algorithm>
#include <chrono>
#include <nlohmann/json.hpp>

#include "engine/comm/grpc/protocol.pb.h"
#include "engine/comm/rendezvous.h"
#include "engine/text.h"

namespace agon {

using Seconds = std::chrono::duration<double>;
using Time = std::chrono::steady_clock;
using wire::ClientFrame;
using wire::ServerFrame;

inline constexpr int kProtocolVersion = wire::VERSION_CURRENT;
inline constexpr std::chrono::milliseconds kHeartbeatInterval(100);
inline constexpr Seconds kInitialTimeout(10);  ///< for heartbeats, until Communicator::enable_fault_tolerance()
inline constexpr Seconds kGracePeriod(10);     ///< for sites to confirm the last frames of a server that exits
inline constexpr int kMaxRanks = 1 << 16;
inline constexpr int64_t kMaxIteration = int64_t{1} << 60;  ///< leaves room for additions
inline constexpr int kMaxFrameBytes = 4 << 20;
inline constexpr int64_t kChunkBytes = 1 << 18;     ///< lets heartbeats pass between the chunks of a long message
inline constexpr int64_t kChunkOverhead = 64;       ///< is charged for every chunk, so that empty ones are not free
inline constexpr int64_t kMaxInboxBytes = 1 << 29;  ///< over all senders, at a site

/// Returns the flow control window in bytes for a run of `ranks` ranks. A rank may send to another only while its
/// unacknowledged data (see window_cost()) is less than the window. A Credit frame acknowledges half a window.
inline int64_t window_bytes(int64_t ranks) { return 2 * ((int64_t{1} << 27) / std::clamp<int64_t>(ranks, 8, 256)); }
/// Returns a bound on the bytes that can queue up for a peer that acknowledges only what it has read.
inline int64_t max_backlog(int64_t ranks) { return 2 * std::clamp<int64_t>(ranks, 1, 256) * window_bytes(ranks); }

/// Returns how many bytes of the flow control window `data` uses, or 0 if it has no chunks or is too large.
inline int64_t window_cost(const wire::Data& data) {
  int64_t cost = 0;
  for (const std::string& chunk : data.chunks()) cost += std::ssize(chunk) + kChunkOverhead;
  return cost <= 2 * kChunkBytes + kChunkOverhead ? cost : 0;
}

/// Calls `visit(offset, size)` for each chunk of a message of `bytes` bytes.
void for_each_chunk(size_t bytes, const auto& visit) {
  for (size_t offset = 0; offset <= bytes; offset += kChunkBytes)
    visit(offset, std::min<size_t>(bytes - offset, kChunkBytes));
}

/// Returns whether min <= value <= max.
inline bool is_between(int64_t value, int64_t min, int64_t max) { return min <= value && value <= max; }

/// Returns the beginning of a text that a peer may have chosen, in a form that is safe to print.
inline std::string peer_text(const std::string& text) { return one_line(text.substr(0, 1000)); }

/// Returns how long a process tries to reach rank 0, and how long rank 0 waits for the next launched rank. Launches on
/// several machines get longer, because they start slowly.
inline Seconds rendezvous_timeout(const Address& address) {
  return Seconds(address.launched && !is_localhost(address.host) ? 60 : 10);
}

/// Builds a frame with a scalar field, as in make_frame(&ClientFrame::set_progress, 5).
template <class Frame, class Value>
Frame make_frame(void (Frame::*set)(Value), std::type_identity_t<Value> value) {
  Frame frame;
  (frame.*set)(value);
  return frame;
}

/// Accepts the frames for one peer.
template <class Frame>
class Sink {
 public:
  virtual ~Sink() = default;
  /// Queues a frame. Other frames overtake queued Data frames, except for the coordinator's Abort.
  virtual void send(Frame frame) = 0;
  /// Ends the connection. A client throws `reason`. Queued and later frames are dropped.
  virtual void close(const Error& reason) = 0;
  /// Drops the Data frames that are queued.
  virtual void drop_data() {}
  /// Returns the bytes that are queued.
  virtual int64_t backlog() { return 0; }
  /// Returns the bytes so far, by kind of frame: {"sent": {"data": ...}, "received": {...}}.
  virtual nlohmann::json traffic() { return nlohmann::json::object(); }
};

}  // namespace agon
