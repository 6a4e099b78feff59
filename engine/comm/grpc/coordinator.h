#pragma once

#include <grpcpp/generic/async_generic_service.h>
#include <grpcpp/server.h>

#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <set>
#include <thread>

#include "engine/comm/grpc/stream.h"
#include "engine/comm/rendezvous.h"

namespace agon {

/// Runs the rendezvous, relays data between ranks and detects failures, inside the process of rank 0. One thread
/// handles all control frames, so every rank sees control events in the same order. gRPC's threads relay the data
/// frames.
class Coordinator final : public grpc::CallbackGenericService {
 public:
  /// Holds the state of one connection, before and after it has joined.
  struct Peer {
    std::shared_ptr<Sink> sink;                                 ///< sends frames to the peer
    std::string address;                                        ///< as gRPC reports it
    std::string common_name;                                    ///< from its certificate; empty without TLS
    std::string name;                                           ///< from its join request
    std::atomic<int> rank = -1;                                 ///< -1 until it is a member of the run
    std::atomic<Time::time_point> last_seen = Time::now();      ///< last frame of any type from the peer
    std::atomic<Time::time_point> last_sent = Time::now();      ///< last data frame from the peer
    std::atomic<Time::time_point> last_received = Time::now();  ///< last data frame to the peer
    std::atomic<bool> closed = false;                           ///< its stream has ended
    Time::time_point warned_for;                                ///< limits warn_about_stragglers() to once per wait
    const Time::time_point connected_at = Time::now();          ///< when the stream was opened
    int64_t ready = -1;                                         ///< value of its last kReady
    int64_t iteration = -1;                                     ///< value of its last kIteration
    int64_t progress = 0;                                       ///< value of its last kProgress
    bool confirmed = true;                                      ///< false from rejoining until kRejoinConfirmed
  };

  /// Starts listening; see open_server() for the arguments. `root` receives the frames for rank 0, and is closed if the
  /// rendezvous times out. Throws Error(kUsage) if the port cannot be opened.
  Coordinator(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
              const std::vector<std::string>& known, std::shared_ptr<Sink> root);
  ~Coordinator() override;

  /// Handles a frame from `peer`. An invalid (default-constructed) frame marks the end of its stream. Thread-safe.
  void on_frame(const std::shared_ptr<Peer>& peer, grpc::ByteBuffer frame);
  /// Returns the peer that represents rank 0.
  const std::shared_ptr<Peer>& root() const { return root_; }
  /// Returns whether all ranks other than 0 have disconnected.
  bool all_disconnected();
  /// Sets the heartbeat timeout and lets the run continue after failures.
  void enable_fault_tolerance(Seconds timeout) {
    timeout_ = timeout;
    fault_tolerant_ = true;
  }

 private:
  /// Holds a queued control frame and its sender.
  struct Envelope {
    std::shared_ptr<Peer> from;
    grpc::ByteBuffer frame;
  };

  grpc::ServerGenericBidiReactor* CreateReactor(grpc::GenericCallbackServerContext* context) override;
  /// Handles control frames and heartbeats until destruction.
  void event_loop();
  /// Dispatches one control frame.
  void handle(const Envelope& envelope);
  /// Sends heartbeats and enforces all timeouts.
  void tick(Time::time_point now);
  /// Validates a join request, and accepts or rejects it.
  void handle_join(const std::shared_ptr<Peer>& peer, const Header& header, const std::string& text);
  /// Disconnects an accepted peer. `reason` continues the sentence "this process ...", as in reject() and evict().
  void disconnect(const std::shared_ptr<Peer>& peer, const std::string& reason);
  /// Removes a disconnected peer from the waiting list.
  void remove_waiting(const std::shared_ptr<Peer>& peer);
  /// Logs the ranks that send heartbeats but hold up the run.
  void warn_about_stragglers();
  /// Logs the reason and closes the connection with `code`, or evicts the peer if it is a member.
  void reject(const std::shared_ptr<Peer>& peer, const std::string& reason, ErrorCode code = ErrorCode::kUsage);
  /// Assigns the ranks and starts the run.
  void start_run();
  /// Removes a member from the run and notifies the other ranks.
  void evict(const std::shared_ptr<Peer>& peer, const std::string& reason);
  /// Advances the final barrier and the agreement on control requests and rejoins, if all members have replied.
  void advance_agreements();
  /// Broadcasts the iteration of the slowest rank if it has changed.
  void broadcast_progress();
  /// Makes the waiting sites members from the agreed iteration on, and returns their ranks.
  std::vector<int> admit_waiting();
  /// Returns the ranks that are not connected.
  std::vector<int32_t> absent_ranks() const;
  /// Sends a frame without payload to all members.
  void broadcast(const Header& header);
  /// Tells all ranks to exit with `exit_code`, then exits.
  [[noreturn]] void abort(int exit_code);

  const size_t sites_;
  const size_t late_;
  const bool uses_tls_;
  const bool allows_remote_;  ///< accepts connections from other machines
  const bool launched_;       ///< see Address::launched
  const Seconds rendezvous_timeout_;
  const OnJoin on_join_;
  const OnLeave on_leave_;
  const std::shared_ptr<Peer> root_;
  std::atomic<Seconds> timeout_;  ///< heartbeat timeout
  std::atomic<bool> fault_tolerant_ = false;

  // Used only by the event loop.
  std::set<std::shared_ptr<Peer>> unidentified_;          ///< connected, but no join request yet
  std::map<std::string, std::shared_ptr<Peer>> waiting_;  ///< accepted, but not yet members; by name
  std::set<std::string> expected_;                        ///< names that hold a slot, including late sites
  std::map<std::string, int> ranks_;                      ///< by name; fixed when the run starts
  Time::time_point last_join_ = Time::now();
  Time::time_point resumed_at_;  ///< when this process last woke from a suspension
  bool stalled_ = false;         ///< that suspension outlasted the clients' timeout
  int64_t failures_ = 0;
  int64_t agreed_iteration_ = -1;  ///< value of the last kDecision
  int64_t request_ = 0;            ///< highest pending control request
  int64_t slowest_ = 0;            ///< value of the last kProgress sent
  bool querying_ = false;          ///< between kQueryIteration and kDecision
  bool all_ready_ = false;
  bool done_ = false;

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Envelope> queue_;
  std::vector<std::shared_ptr<Peer>> members_;  ///< by rank; null for failed ranks; empty until the run starts
  bool stopping_ = false;
  std::unique_ptr<grpc::Server> server_;
  std::thread thread_;
};

}  // namespace agon
