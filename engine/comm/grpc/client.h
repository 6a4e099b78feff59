#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <set>

#include "engine/comm/grpc/stream.h"
#include "engine/comm/rendezvous.h"

namespace agon {

/// Implements one rank's side of the coordinator protocol. Subclasses deliver the frames: by function call on rank 0,
/// over a gRPC stream on the other ranks.
class Client : public Communicator {
 public:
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

  /// Blocks until the server responds to the join request, and returns the payload. Throws Error on rejection.
  std::string wait_for_response();
  /// Blocks until the run starts, and returns JoinResponse::iteration. Throws Error(kRun) if the connection ends first.
  int64_t wait_for_start();

  /// Handles a frame from the coordinator. Thread-safe.
  void on_frame(grpc::ByteBuffer frame);
  /// Handles the end of the connection to the coordinator. Thread-safe.
  void on_close(const grpc::Status& status);

 protected:
  /// Returns whether this process survives an abort by rank 0. A site does, and waits for the server to restart.
  virtual bool survives_abort() const { return false; }
  /// Handles a message of unexpected size from `rank`. Always throws.
  [[noreturn]] virtual void on_protocol_error(int rank, const std::string& message);
  /// Sends a frame to the coordinator; see Sink::send().
  virtual void send_frame(grpc::ByteBuffer frame, bool data = false) = 0;
  /// Blocks until `ready` returns true. Throws what exchange() throws if a rank fails first.
  template <class Ready>
  void wait(std::unique_lock<std::mutex>& lock, Ready ready);
  /// Blocks until rank 0 has written the results. Throws RootFailure.
  void wait_for_done();

  std::atomic<Seconds> timeout_{Seconds(10)};                   ///< heartbeat timeout; default until the run sets it
  std::atomic<Time::time_point> last_received_ = Time::now();   ///< last frame from the coordinator
  std::atomic<Time::time_point> last_heartbeat_ = Time::now();  ///< last heartbeat that this process sent
  std::atomic<bool> stalled_ = false;                           ///< this process was suspended beyond the timeout
  mutable std::mutex mutex_;
  std::condition_variable changed_;

 private:
  enum class ConnectionState { kConnected, kBroken, kEvicted };
  /// Holds received bytes until exchange() consumes them.
  struct Fragment {
    int generation;  ///< see Header::generation
    grpc::Slice bytes;
  };
  /// Holds what the coordinator has scheduled for one iteration.
  struct Decision {
    uint8_t request = 0;
    std::vector<int> rejoined;
  };

  /// Tells the coordinator, on rank 0, that all ranks now know of the sites that rejoined at the last sync_control().
  void confirm_rejoined();
  /// Copies the next `bytes` bytes from rank `from` to `data`. Blocks until they have arrived.
  void receive(int from, void* data, size_t bytes);
  /// Splits the messages into data frames and queues them.
  void send(std::span<const Outgoing> out);
  /// Returns whether a failure is unhandled or the connection has ended.
  bool has_failure() const { return failures_ != generation_ || state_ != ConnectionState::kConnected; }
  /// Throws Evicted, RootFailure or ProcessFailure, depending on the connection state.
  [[noreturn]] void throw_failure() const;

  int rank_ = 0;
  int size_ = 0;
  std::vector<std::deque<Fragment>> inboxes_;  ///< indexed by source rank
  std::set<int> failed_;                       ///< latest list from the coordinator
  std::atomic<int> failures_ = 0;              ///< number of failure notifications
  std::atomic<ConnectionState> state_ = ConnectionState::kConnected;
  std::string close_reason_;
  ErrorCode close_code_ = ErrorCode::kUsage;
  std::optional<std::string> payload_;  ///< from the join response
  bool all_ready_ = false;
  bool done_ = false;

  // State of sync_control().
  bool awaiting_decision_ = false;  ///< between kQueryIteration and kDecision
  int64_t iteration_ = -1;          ///< what this rank reports in kIteration
  int64_t slowest_ = 0;             ///< last known iteration of the slowest rank
  Decision next_;
  std::map<int64_t, Decision> decisions_;  ///< by iteration
  bool rejoining_ = false;                 ///< has rejoined, but not yet called sync_control()

  // Used by the main thread.
  int generation_ = 0;                     ///< value of failures_ at the last reconfigure()
  std::set<int> absent_;                   ///< value of failed_ at the last reconfigure()
  uint8_t pending_request_ = 0;            ///< highest request sent since the last decision
  int64_t reported_progress_ = -kMaxLead;  ///< iteration in the last kProgress sent
  std::vector<int> rejoined_;
};

}  // namespace agon
