#pragma once

#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <stop_token>

#include "engine/comm/grpc/rate_limit.h"
#include "engine/comm/relay.h"

namespace agon {

/// Runs the rendezvous, relays data between ranks, and removes the ranks that fail, stall or violate the protocol. It
/// does no I/O of its own. Thread-safe: it handles one event at a time, so all ranks see them in the same order.
class Coordinator {
 public:
  /// Holds the arguments of open_server(), plus an abort callback and the clock.
  struct Options {
    Address address;
    int sites;
    OnJoin on_join;
    OnLeave on_leave;
    int late;
    std::vector<std::string> known;
    std::function<void(int exit_code)> on_abort;  ///< is called before the ranks are told to exit
    std::function<Time::time_point()> clock = Time::now;
  };
  /// Holds the state of one connection, before and after it has joined.
  struct Peer {
    std::shared_ptr<Sink<ServerFrame>> sink;
    std::string address;                           ///< as gRPC reports it
    std::string common_name;                       ///< the CN in its certificate; empty without TLS
    std::string fingerprint;                       ///< SHA-256 of its certificate
    std::string name;                              ///< the site name in its join request
    std::optional<JoinRequest> request_to_review;  ///< its join request, until that is answered
    bool connected = true;
    bool accepted = false;
    bool is_waiting = false;  ///< is in waiting_
    bool confirmed = true;    ///< false from rejoining until confirm_rejoined()
    int rank = -1;            ///< -1 until it is a member of the run
    Time::time_point connected_at, last_seen;
    Time::time_point admitted_at;  ///< when it became a member; while it waits to rejoin, the earliest time for that
    Seconds stalled{};             ///< how long it has held up the run at its current position
    int64_t progress = -1;         ///< its last ClientFrame::progress
    int64_t iteration = -1;        ///< its answer to the last query
    int ready = -1;                ///< its last ClientFrame::ready
    int request = 0;               ///< its highest request that has not been granted
  };
  using PeerPtr = std::shared_ptr<Peer>;

  /// Creates a coordinator. `root` is the peer of rank 0, which is closed if the rendezvous times out.
  Coordinator(Options options, PeerPtr root);

  /// Handles a new connection, and refuses it at once if a `refusal` is given.
  void on_connect(const PeerPtr& peer, const std::string& refusal);
  /// Handles a frame from `peer`.
  void on_frame(const PeerPtr& peer, ClientFrame frame);
  /// Handles the end of a connection.
  void on_close(const PeerPtr& peer);
  /// Sends heartbeats and enforces all timeouts. Call it every kHeartbeatInterval.
  void tick();

  /// Blocks until there is a join request to review and returns true, or until `stop` is requested.
  bool wait_for_request(std::stop_token stop);
  /// Accepts or refuses the oldest join request, if there is one. Other events go on while Options::on_join runs. Only
  /// one thread may call it.
  void review_request();
  /// Returns Peer::address of the connections that carry a site, or a join request that is not yet answered.
  std::vector<std::string> addresses_in_use();
  /// Removes a peer whose certificate has been revoked.
  void revoke(const PeerPtr& peer);

  /// Announces the messages of one collective, so that their data is relayed when it arrives. Does nothing if a failure
  /// has occurred since `generation`, the caller's count of failures.
  void expect(std::span<const Relay::Message> messages, int generation);
  /// Sets the heartbeat timeout and lets the run continue after failures.
  void enable_fault_tolerance(Seconds timeout);
  /// Records that all ranks have readmitted `ranks`. Does nothing if a rank has failed since `generation`.
  void confirm_rejoined(std::span<const int> ranks, int generation);
  /// Tells all ranks that the results are written, and dismisses the sites that are not yet readmitted.
  void finish();
  /// Returns whether all ranks other than 0 have disconnected.
  bool all_disconnected();
  /// Ignores further requests and failures, and completes the audit log and any abort.
  void stop();

 private:
  /// Holds the traffic from one rank to another in the current generation. Sites may run ahead of rank 0 or behind it,
  /// so a chunk waits in one of the two queues until its counterpart arrives.
  struct Link {
    std::deque<std::pair<size_t, int64_t>> expected;   ///< size, and the number of the collective
    std::deque<std::pair<std::string, int64_t>> held;  ///< chunk, and the progress of rank 0 when it arrived
    int64_t in_flight = 0;                             ///< window cost that the receiver has not acknowledged
    int64_t delivered = 0;                             ///< the part of in_flight that is no longer held
    int64_t unannounced = 0;  ///< chunks of a launched rank that were delivered before rank 0 expected them
  };
  /// Limits the audit log's events of one kind for one certificate.
  struct AuditQuota {
    RateLimit limit;
    int64_t omitted = 0;
  };

  /// Locks the coordinator and reads the clock.
  std::unique_lock<std::recursive_mutex> enter();
  /// Removes a peer that has timed out or does not read, and otherwise sends it a heartbeat.
  void check_peer(const PeerPtr& peer);
  /// Penalizes the first site whose data has been held for too long.
  void check_unrequested_data();
  /// Applies a frame from a member. Returns null, or a description of how the frame violates the protocol.
  const char* apply(const PeerPtr& peer, ClientFrame& frame);
  /// Passes a Data or Credit (flow control) frame from rank `from` on to the rank that it names. Returns null, or a
  /// description of how the frame violates the protocol.
  const char* relay(int from, ClientFrame& frame);
  /// Tells `sender` that `receiver` has consumed half a flow control window of its data. Returns like relay().
  const char* return_credit(int receiver, int sender);
  /// Forwards the chunks from rank `from` to rank `to` that expect() has announced. Penalizes a sender of a wrong size.
  void deliver(int from, int to);
  /// Refuses a join request, or queues it for review_request().
  void handle_join(const PeerPtr& peer, const wire::Join& join);
  /// Returns whether the run has a place for `peer`, and refuses it if not.
  bool has_place(const PeerPtr& peer, bool participates);
  /// Accepts a peer, and starts the run if it was the last one missing.
  void accept(const PeerPtr& peer, bool participates, std::string payload);
  /// Sets the time from which an accepted site may rejoin the running run.
  void schedule_rejoin(const PeerPtr& peer);
  /// Starts the run if all slots are taken, and all sites are connected except those that may be absent.
  void start_if_complete();
  /// Calls Options::on_leave for the sites in departed_ and frees their slots, unless Options::on_join is running.
  void release_slots();
  /// Makes the waiting sites members from `iteration` on (-1: from the start), and returns their ranks. Sites that are
  /// backing off go on waiting.
  std::vector<int> admit_waiting(int64_t iteration);
  /// Acts on the members' latest reports: broadcasts the slowest rank's iteration, completes the final barrier, and
  /// starts or finishes the agreement on a control request or a rejoin.
  void advance();
  /// Returns the control request, such as to save or to stop, that the next decision would grant, or 0 for none.
  int request_to_grant();
  /// Asks all members for their current iteration, so that a decision can take effect in one that no member has passed.
  void query_iterations();
  /// Broadcasts the decision that ends a query: grants `request` and readmits the waiting sites. `furthest` is the
  /// highest iteration that a member has reported.
  void announce_decision(int request, int64_t furthest);
  /// Charges `elapsed` to the members that hold up the run, and removes those that exceed Address::stall_timeout.
  void check_stalls(Seconds elapsed);
  /// Tells all ranks to exit, rank 0 last.
  void abort(int exit_code);

  /// Tells a site that the run has ended without it. The site confirms that by hanging up.
  void dismiss(const Peer& peer);
  /// Turns away a peer that has not been accepted. It receives `prefix` + `reason`.
  void refuse(PeerPtr peer, const std::string& reason, ErrorCode code = ErrorCode::kUsage,
              const char* prefix = "the server rejected this process because ");
  /// Removes a peer for an offense, and bans it for a repeated one. `reason` continues the sentence "this process ...".
  void penalize(PeerPtr peer, const std::string& reason);
  /// Removes an accepted peer, which may reconnect if `code` is kRun.
  void remove(PeerPtr peer, const std::string& reason, ErrorCode code = ErrorCode::kRun);
  /// Handles the end of a peer's connection. If it was a member, the run has to do without it.
  void disconnect(PeerPtr peer, const std::string& reason);
  /// Takes a peer out of the connections, the waiting sites and the members.
  void forget(const PeerPtr& peer, const std::string& reason);
  /// Removes the sites that are rejoining, which have to reconnect: some ranks may not know of them yet.
  void cancel_rejoins();
  /// Records that a site has interrupted the run by leaving. Repeated departures delay its rejoin, and finally ban it.
  void charge_departure(const Peer& peer);
  /// Tells the other ranks that a member has left, and begins a new generation. Before training has started, restarts
  /// the rendezvous or ends a launched run.
  void announce_failure(const Peer& peer, const std::string& reason);
  /// Writes an event to the audit log and returns true, or only counts it if there are too many of its kind.
  bool audit(const std::string& event, const Peer& peer, nlohmann::json fields);
  /// Writes to the audit log how many events audit() has omitted.
  void flush_audit();

  /// Sends a frame to all members.
  void broadcast(const ServerFrame& frame);
  /// Returns a Failure frame that lists the absent ranks.
  ServerFrame failure_frame() const;
  /// Returns the rank of a site in `names_`.
  int rank_of(const std::string& name) const { return 1 + std::distance(names_.begin(), names_.find(name)); }
  int size() const { return static_cast<int>(members_.size()); }
  bool is_banned(const std::string& name) const;

  const Options options_;
  const bool launched_;  ///< see Address::launched
  const PeerPtr root_;
  std::recursive_mutex mutex_;  // recursive, because rank 0 answers a query at once
  Seconds timeout_ = kInitialTimeout;
  bool fault_tolerant_ = false;

  std::vector<PeerPtr> peers_;              ///< all open connections, oldest first; without rank 0
  std::map<std::string, PeerPtr> waiting_;  ///< accepted, but not yet members; by name
  std::set<std::string> names_;             ///< of the sites that hold a slot; in rank order once the run has started
  std::vector<PeerPtr> members_;            ///< by rank; null for absent ranks; empty until the run starts
  std::map<std::pair<int, int>, Link> links_;                          ///< by sender and receiver
  std::map<std::pair<std::string, std::string>, AuditQuota> audited_;  ///< by kind and fingerprint
  std::map<std::pair<std::string, bool>, RateLimit> request_limits_;   ///< by name and JoinRequest::participates
  std::vector<std::string> departed_;      ///< the sites that left before the start, until release_slots()
  std::condition_variable_any requested_;  ///< signals a new join request
  bool reviewing_ = false;                 ///< Options::on_join is running

  Time::time_point now_, last_tick_, last_join_, last_flush_, aborted_at_;
  Time::time_point resumed_at_;  ///< when this process last woke from a suspension
  bool overslept_ = false;       ///< that suspension outlasted the clients' timeout
  int generation_ = 0;
  int64_t collectives_ = 0;               ///< number of calls of expect()
  int64_t slowest_ = 0;                   ///< the last ServerFrame::progress
  int64_t decided_ = -1;                  ///< iteration of the last decision
  std::pair<int64_t, int64_t> position_;  ///< the first incomplete collective and slowest_, at the last tick
  bool querying_ = false;
  bool all_ready_ = false;
  bool done_ = false;
  bool stopping_ = false;
  bool dismissed_all_ = false;    ///< abort() has followed a stop request
  std::optional<int> exit_code_;  ///< set by abort()
};

}  // namespace agon
