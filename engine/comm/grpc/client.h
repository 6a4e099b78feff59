#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <set>

#include "engine/comm/grpc/protocol.h"

namespace agon {

/// Implements one rank's side of the protocol. Subclasses deliver the frames: by function call on rank 0, over a gRPC
/// stream on the other ranks.
class Client : public Communicator {
 public:
  /// Creates a client. `has_sites` tells whether the ranks other than 0 are sites, which nobody trusts.
  Client(bool is_root, bool has_sites) : is_root_(is_root), has_sites_(has_sites) {}

  // Communicator interface.
  std::string name() const override { return "grpc"; }
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override;
  uint8_t sync_control(int64_t iteration, uint8_t request) override;
  void final_barrier() override;
  void enable_fault_tolerance(double timeout) override { timeout_ = Seconds(timeout); }
  void reconfigure() override;
  int reconfigurations() const override { return generation_; }
  bool is_connected(int rank) const override { return rank >= 0 && !absent_.contains(rank); }
  std::vector<int> rejoined_ranks() const override { return rejoined_; }
  bool is_logging_rank() const override;
  void abort(int exit_code) override;
  void check_failures(bool wait) override;
  void wait_for_root(int exit_code = 0) override;

  /// Blocks until the server accepts the join request, and returns the payload. Throws Error on refusal.
  std::string wait_for_response();
  /// Blocks until the run starts, and returns JoinResponse::iteration. Throws Error if the connection ends first.
  int64_t wait_for_start();
  /// Returns whether wait_for_start() would return or throw within `limit`.
  bool starts_within(std::chrono::duration<double> limit);

  /// Handles a frame from the coordinator. Thread-safe.
  void on_frame(ServerFrame frame);
  /// Handles the end of the connection: by decision if `evicted`, otherwise by a fault. Only the first call counts, and
  /// its `reason` is returned. Thread-safe.
  Error on_close(const Error& reason, bool evicted);

 protected:
  /// Sends a frame to the coordinator. Is never called with mutex_ locked.
  virtual void send_frame(ClientFrame frame) = 0;
  /// Ends the connection after a violation of the protocol or the end of the run, and drops the frames that are queued.
  virtual void hang_up([[maybe_unused]] const Error& reason) {}
  /// Returns whether the connection has not ended.
  bool is_open() const { return state_ == ConnectionState::kConnected; }
  /// Returns whether this process is a site.
  bool is_site() const { return has_sites_ && !is_root_; }

  std::atomic<Seconds> timeout_ = kInitialTimeout;

 private:
  enum class ConnectionState { kConnected, kBroken, kEvicted, kViolated, kEnded };
  /// Holds the data exchanged with one rank in one generation, the period between two failures. The amounts are bytes
  /// of the flow control window; see window_cost().
  struct Link {
    std::deque<std::string> inbox;
    int64_t buffered = 0;  ///< in the inbox
    int64_t consumed = 0;  ///< taken from the inbox, but not yet acknowledged
    int64_t sent = 0;      ///< not yet acknowledged by the other rank
  };
  /// Holds the chunks that an exchange has yet to send or receive, by rank.
  using Chunks = std::map<int, std::deque<std::span<char>>>;

  /// Applies a frame from the coordinator. Returns null, or a description of how the frame violates the protocol.
  const char* apply(ServerFrame& frame);
  /// Applies one kind of frame, like apply().
  const char* apply(const wire::Start& start);
  const char* apply(const wire::Decision& decision);
  const char* apply(const wire::Failure& failure);
  const char* apply(wire::Data& data);
  const char* apply(const wire::Credit& credit);
  /// Returns whether `frame` may come now: first Accept, then Backoff and Start, and then those of the run.
  bool is_in_order(const ServerFrame& frame) const;
  /// Returns the link that a Data or Credit frame names, or null if its generation is not current or its rank invalid.
  Link* find_link(const auto& route);
  /// Ends the connection because the coordinator has sent `violation`, and unlocks `lock`. From then on nothing is
  /// sent, and every call that communicates throws Evicted with the code kData.
  void reject(std::unique_lock<std::mutex>& lock, const std::string& violation);
  /// Enters the final `state`, unlocks `lock`, and hangs up.
  void disconnect(std::unique_lock<std::mutex>& lock, ConnectionState state, const Error& reason);
  /// Calls send_frame(), unless the coordinator has violated the protocol.
  void post(ClientFrame frame);
  /// Sends chunks from the front of `chunks` to rank `to` until one frame is full, and removes them from the list.
  void send_chunks(int to, Chunks::mapped_type& chunks);
  /// Copies the next chunk received from rank `from` into the first buffer in `chunks`, and removes that from the list.
  void receive_chunk(int from, Chunks::mapped_type& chunks);
  /// Blocks until `ready` returns true. Throws what exchange() throws if a rank fails first.
  void wait(std::unique_lock<std::mutex>& lock, const auto& ready);
  /// Returns whether a failure is unhandled or the connection has ended.
  bool has_failure() const { return failures_ != generation_ || state_ != ConnectionState::kConnected; }
  /// Throws RunEnded, Evicted, RootFailure or ProcessFailure, depending on the connection state.
  [[noreturn]] void throw_failure() const;

  const bool is_root_;
  const bool has_sites_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::atomic<ConnectionState> state_ = ConnectionState::kConnected;
  std::optional<Error> close_reason_;
  std::optional<std::string> payload_;  ///< the payload of the join response, once it has arrived
  int rank_ = 0;
  std::atomic<int> size_ = 0;                    ///< 0 until the run starts
  std::map<std::pair<int, int>, Link> links_;    ///< by generation (generation_ or failures_) and rank
  std::set<int> failed_;                         ///< latest list from the coordinator
  std::set<int> away_;                           ///< failed_, without the ranks that a decision has readmitted since
  std::atomic<int> failures_ = 0;                ///< number of failures that the coordinator has announced
  std::map<int64_t, wire::Decision> decisions_;  ///< by iteration; kept, because a failure may repeat iterations
  int64_t iteration_ = -1;                       ///< the iteration that this rank would report if queried now
  int64_t slowest_ = 0;                          ///< last known iteration of the slowest rank
  int64_t furthest_ = -1;                        ///< the highest iteration that the coordinator knows of this rank
  int64_t answer_ = -1;                          ///< the answer to the last query
  int64_t decided_ = -1;                         ///< the iteration of the last decision
  bool awaiting_decision_ = false;
  bool backing_off_ = false;  ///< has been told how long to wait
  bool rejoining_ = false;    ///< has rejoined, but not yet called sync_control()
  bool all_ready_ = false;
  bool done_ = false;

  // Written only by the main thread.
  int generation_ = 0;                     ///< value of failures_ at the last reconfigure()
  std::set<int> absent_;                   ///< value of failed_ at the last reconfigure()
  uint8_t pending_request_ = 0;            ///< highest request sent since the last decision
  int64_t reported_progress_ = -kMaxLead;  ///< the last progress sent
  std::vector<int> rejoined_;
};

}  // namespace agon
