#include "engine/comm/grpc/coordinator.h"

#include <fmt/ranges.h>
#include <grpcpp/security/auth_metadata_processor.h>
#include <grpcpp/server_builder.h>
#include <spdlog/spdlog.h>

#include <cstdlib>

#include "engine/comm/environment.h"
#include "engine/comm/grpc/credentials.h"

namespace agon {
namespace {

constexpr Seconds kHeartbeatInterval(0.1);
constexpr Seconds kHandshakeTimeout(5);  // from connecting to the join request
constexpr Seconds kInitialTimeout(10);   // heartbeat timeout until enable_fault_tolerance()

bool is_loopback(const std::string& peer) {
  return peer.starts_with("ipv4:127.") || peer.starts_with("ipv6:[::1]") || peer.starts_with("ipv6:%5B::1%5D");
}

/// Implements the coordinator's end of a peer's stream.
class ServerStream final : public Stream<grpc::ServerGenericBidiReactor> {
 public:
  static ServerStream* open(Coordinator& coordinator, grpc::GenericCallbackServerContext* context) {
    const std::shared_ptr<ServerStream> stream(new ServerStream(coordinator));
    stream->self_ = stream;
    stream->peer_ = std::make_shared<Coordinator::Peer>();
    stream->peer_->sink = stream;
    stream->peer_->address = context->peer();
    for (const grpc::string_ref& name : context->auth_context()->FindPropertyValues(GRPC_X509_CN_PROPERTY_NAME))
      stream->peer_->common_name.assign(name.data(), name.size());
    stream->read();
    return stream.get();
  }
  const std::shared_ptr<Coordinator::Peer>& peer() const { return peer_; }
  void close(const grpc::Status& reason) override {
    close_once([&] { Finish(reason); });
  }

 private:
  explicit ServerStream(Coordinator& coordinator) : coordinator_(coordinator) {}
  void on_frame(grpc::ByteBuffer frame) override { coordinator_.on_frame(peer_, std::move(frame)); }
  void on_end() override {
    close(grpc::Status::OK);
    coordinator_.on_frame(peer_, {});
  }
  void OnDone() override {
    peer_.reset();
    self_.reset();
  }

  Coordinator& coordinator_;
  std::shared_ptr<ServerStream> self_;  // keeps the stream alive until OnDone()
  std::shared_ptr<Coordinator::Peer> peer_;
};

}  // namespace

Coordinator::Coordinator(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                         const std::vector<std::string>& known, std::shared_ptr<Sink> root)
    : sites_(static_cast<size_t>(sites)),
      late_(static_cast<size_t>(late)),
      uses_tls_(!address.credentials.certificate.empty()),
      allows_remote_(uses_tls_ || address.credentials.insecure),
      launched_(address.launched),
      rendezvous_timeout_(rendezvous_timeout(address)),
      on_join_(std::move(on_join)),
      on_leave_(std::move(on_leave)),
      root_(std::make_shared<Peer>()),
      timeout_(kInitialTimeout),
      expected_(known.begin(), known.end()) {
  root_->sink = std::move(root);
  grpc::ServerBuilder builder;
  int port = 0;
  const std::string endpoint = fmt::format("{}:{}", address.host, address.port);
  builder.AddListeningPort(endpoint, server_credentials(address), &port);
  builder.RegisterCallbackGenericService(this);
  builder.SetMaxReceiveMessageSize(kMaxFrameBytes);
  builder.AddChannelArgument(GRPC_ARG_ALLOW_REUSEPORT, 0);
  builder.AddChannelArgument(GRPC_ARG_SERVER_HANDSHAKE_TIMEOUT_MS, 5000);
  builder.AddChannelArgument(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxFrameBytes);
  server_ = builder.BuildAndStart();
  if (!server_ || port == 0) {
    const std::string problem = probe_address(address, /*listen=*/true);
    fail(ErrorCode::kUsage, "the server cannot listen at {}: {}", endpoint,
         problem.empty() ? "check that --key matches --cert" : problem);
  }
  thread_ = std::thread([this] { event_loop(); });
}

Coordinator::~Coordinator() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    changed_.notify_one();
  }
  thread_.join();
  server_->Shutdown(std::chrono::system_clock::now());
}

grpc::ServerGenericBidiReactor* Coordinator::CreateReactor(grpc::GenericCallbackServerContext* context) {
  auto* const stream = ServerStream::open(*this, context);
  on_frame(stream->peer(), make_frame({FrameType::kHeartbeat}));  // registers the peer as unidentified
  return stream;
}

void Coordinator::on_frame(const std::shared_ptr<Peer>& peer, grpc::ByteBuffer frame) {
  peer->last_seen = Time::now();
  if (!frame.Valid()) peer->closed = true;
  Header header;
  Slices slices;
  const int rank = peer->rank;
  const bool data = rank >= 0 && parse_frame(frame, header, slices) && header.type == FrameType::kData;
  std::shared_ptr<Peer> to;
  {
    const std::lock_guard lock(mutex_);
    if (rank >= 0 && members_[rank] != peer) return;  // already evicted
    if (data && header.from == rank && header.to >= 0 && header.to < std::ssize(members_)) {
      to = members_[header.to];
    } else {
      queue_.emplace_back().from = peer;
      queue_.back().frame.Swap(&frame);
      changed_.notify_one();
    }
  }
  if (!to) return;
  peer->last_sent = to->last_received = Time::now();
  to->sink->send(std::move(frame), /*data=*/true);
}

bool Coordinator::all_disconnected() {
  const std::lock_guard lock(mutex_);
  return std::all_of(members_.begin(), members_.end(), [&](const auto& peer) { return !peer || peer == root_; });
}

void Coordinator::event_loop() {
  auto last_heartbeat = Time::now();
  while (true) {
    std::deque<Envelope> batch;
    {
      std::unique_lock lock(mutex_);
      changed_.wait_until(lock, last_heartbeat + std::chrono::duration_cast<Time::duration>(kHeartbeatInterval),
                          [&] { return stopping_ || !queue_.empty(); });
      if (stopping_) return;
      batch.swap(queue_);
    }
    // Read the clock once: a suspension after this line must not count against the peers before the next pass sees it.
    const auto now = Time::now();
    if (const auto gap = now - last_heartbeat; gap > 3 * kHeartbeatInterval) {
      // This process was suspended, so the peers' heartbeats may still be unread.
      resumed_at_ = now;
      stalled_ = gap > 2 * timeout_.load();
      for (const auto& peer : members_)
        if (peer && peer->last_seen.load() < resumed_at_) peer->last_seen = resumed_at_;
    }
    for (const Envelope& envelope : batch) handle(envelope);
    if (now - last_heartbeat < kHeartbeatInterval) continue;
    last_heartbeat = now;
    tick(now);
  }
}

void Coordinator::tick(Time::time_point now) {
  broadcast({FrameType::kHeartbeat});
  for (const auto& [name, peer] : waiting_) peer->sink->send(make_frame({FrameType::kHeartbeat}));
  for (const auto& peer : std::vector(members_))
    if (peer && peer != root_ && now - peer->last_seen.load() > timeout_.load())
      evict(peer, fmt::format("sent no heartbeat for {} s", timeout_.load().count()));
  for (const auto& [name, peer] : std::map(waiting_))
    if (!launched_ && now - peer->last_seen.load() > timeout_.load())
      disconnect(peer, "timed out while waiting for the run to start");
  if (fault_tolerant_ && !done_) warn_about_stragglers();
  for (const auto& peer : std::vector(unidentified_.begin(), unidentified_.end()))
    if (now - peer->connected_at > kHandshakeTimeout) reject(peer, "sent no join request in time");
  if (launched_ && members_.empty() && now - last_join_ > rendezvous_timeout_) {
    std::vector<std::string> names;
    for (const auto& [name, peer] : waiting_) names.push_back(name);
    root_->sink->close({grpc::StatusCode::DEADLINE_EXCEEDED,
                        fmt::format("rendezvous timed out after {} s: expected {} other ranks, got {} [{}]; check that "
                                    "all processes were started with the same MASTER_ADDR, MASTER_PORT and WORLD_SIZE",
                                    rendezvous_timeout_.count(), sites_, waiting_.size(), fmt::join(names, ", "))});
  }
}

void Coordinator::handle(const Envelope& envelope) {
  const std::shared_ptr<Peer>& peer = envelope.from;
  if (!envelope.frame.Valid()) {
    const auto is_responsive = [&](const auto& other) {
      return other && other != root_ && !other->closed && other->last_seen.load() > resumed_at_;
    };
    if (launched_ && peer->rank >= 0 && !done_ && stalled_ && Time::now() - resumed_at_ < Seconds(2) &&
        std::none_of(members_.begin(), members_.end(),
                     is_responsive)) {  // unlike sites, launched ranks do not reconnect
      spdlog::error(
          "the server (rank 0) was suspended for too long and all other ranks have exited; restart the run with "
          "--resume");
      abort(static_cast<int>(ErrorCode::kRun));
    }
    if (peer->rank >= 0) return evict(peer, "closed its connection");
    if (unidentified_.erase(peer) > 0)
      spdlog::warn("the peer at {} disconnected without sending a join request", peer->address);
    return remove_waiting(peer);
  }
  Header header;
  Slices slices;
  if (!parse_frame(envelope.frame, header, slices)) return reject(peer, "sent a malformed frame");
  if (peer->rank < 0) {
    if (header.type == FrameType::kJoinRequest && peer->name.empty())
      return handle_join(peer, header, payload_text(slices));
    if (header.type != FrameType::kHeartbeat) return reject(peer, "sent a frame before it had joined the run");
    if (peer->name.empty()) unidentified_.insert(peer);
    return;
  }
  switch (header.type) {
    case FrameType::kHeartbeat:
      return;
    case FrameType::kReady:
      peer->ready = header.value;
      return advance_agreements();
    case FrameType::kProgress:
      peer->progress = header.value;
      return broadcast_progress();
    case FrameType::kEvict:
      if (peer != root_ || header.value <= 0 || header.value >= std::ssize(members_)) break;
      if (const std::shared_ptr<Peer> offender = members_[header.value])
        evict(offender, "sent a message of the wrong size");
      return;
    case FrameType::kControlRequest:
      if (!launched_ && peer != root_) break;
      request_ = std::max(request_, header.value);
      return advance_agreements();
    case FrameType::kIteration:
      peer->iteration = header.value;
      return advance_agreements();
    case FrameType::kDone:
      if (peer != root_) break;
      done_ = true;
      for (const auto& late : std::vector(members_))
        if (late && !late->confirmed) evict(late, "rejoined after the run had ended");
      return broadcast({FrameType::kDone});
    case FrameType::kRejoinConfirmed:
      if (peer != root_) break;
      for (const auto& member : members_)
        if (member) member->confirmed = true;
      return;
    case FrameType::kAbort:
      if (!launched_ && peer != root_) break;
      return abort(static_cast<int>(header.value));
    default:
      break;
  }
  reject(peer, "sent a frame type that it is not allowed to send");
}

void Coordinator::disconnect(const std::shared_ptr<Peer>& peer, const std::string& reason) {
  if (peer->rank >= 0) return evict(peer, reason);
  peer->sink->close({grpc::StatusCode::ABORTED, "this process " + reason});
  remove_waiting(peer);
}

void Coordinator::remove_waiting(const std::shared_ptr<Peer>& peer) {
  const auto found = waiting_.find(peer->name);
  if (found == waiting_.end() || found->second != peer) return;
  waiting_.erase(found);
  if (!members_.empty()) return;  // the run has started, so it keeps its slot
  if (!on_leave_ || !on_leave_(peer->name)) expected_.erase(peer->name);
}

// A rank that sends heartbeats never times out, however long it computes. It counts as a straggler if rank 0's last
// message is old, another rank has replied to it, and the rank is not itself still receiving data.
void Coordinator::warn_about_stragglers() {
  constexpr Seconds kStragglerTime(30);
  const auto root_sent = root_->last_sent.load(),
             cutoff = Time::now() - std::chrono::duration_cast<Time::duration>(kStragglerTime);
  bool any_replied = false;
  for (const auto& peer : members_)
    if (peer && peer != root_ && peer->last_sent.load() > root_sent) any_replied = true;
  for (const auto& peer : members_) {
    if (!peer || peer == root_ || peer->last_sent.load() > root_sent) continue;
    if (!any_replied || root_sent > cutoff || peer->last_received.load() > cutoff || peer->warned_for == root_sent)
      continue;
    peer->warned_for = root_sent;
    spdlog::warn("waiting for \"{}\", which is connected but has sent no data for {:.0f} s{}", peer->name,
                 Seconds(Time::now() - peer->last_sent.load()).count(),
                 launched_ ? "" : "; to continue without it, restart this server with --resume --late 1");
  }
}

void Coordinator::handle_join(const std::shared_ptr<Peer>& peer, const Header& header, const std::string& text) {
  unidentified_.erase(peer);
  const size_t tag_end = text.find('\0'), name = text.find('\0', tag_end + 1);
  if (tag_end == std::string::npos || name == std::string::npos) return reject(peer, "sent a malformed join request");
  const JoinRequest request{text.substr(tag_end + 1, name - tag_end - 1), text.substr(name + 1), header.value != 0,
                            !members_.empty()};
  const auto is_printable = [](char c) { return c == '\0' || (static_cast<unsigned char>(c) >= ' ' && c != '\x7f'); };
  if (!std::all_of(text.begin(), text.begin() + static_cast<std::ptrdiff_t>(name), is_printable))
    return reject(peer, "sent control characters in its name");
  peer->name = request.name;
  if (const std::string tag = text.substr(0, tag_end); tag != protocol_tag())
    return reject(peer,
                  fmt::format("uses {} (the server expects {}; install the same agon release on both machines)",
                              tag.starts_with(kProtocolTagPrefix) ? tag : "the unversioned protocol of agon " + tag,
                              protocol_tag()));
  if (!allows_remote_ && !is_loopback(peer->address))
    return reject(peer, "connected from another machine without a certificate");
  if (request.name.empty()) return reject(peer, "sent an empty name");
  if (uses_tls_ && peer->common_name.empty())
    return reject(peer, "has a certificate without a common name (CN); the CN must be the site's name");
  if (!peer->common_name.empty() && peer->common_name != request.name)
    return reject(
        peer, fmt::format("uses the name \"{}\", but its certificate was issued to \"{}\"; pass that name with --name",
                          request.name, peer->common_name));
  if (request.participates) {
    const auto known = ranks_.find(request.name);
    if (all_ready_ || done_ || (!members_.empty() && known == ranks_.end()))
      return reject(peer, fmt::format("tried to join as \"{}\" after the run had {}", request.name,
                                      all_ready_ || done_ ? "ended" : "started"));
    const std::shared_ptr<Peer> other = waiting_.contains(request.name) ? waiting_[request.name]
                                        : known != ranks_.end()         ? members_[known->second]
                                                                        : nullptr;
    // This may be the same site reconnecting before its old connection has timed out. With a certificate as proof it
    // replaces a silent connection; otherwise it has to retry.
    if (other && (peer->common_name.empty() || Time::now() - other->last_seen.load() < timeout_.load() / 2))
      return reject(peer, fmt::format("tried to join as \"{}\", which is already connected", request.name),
                    ErrorCode::kRun);
    if (other) {
      other->sink->close({grpc::StatusCode::ABORTED,
                          "another process has joined with this site's certificate and replaced this one",
                          std::to_string(static_cast<int>(ErrorCode::kUsage))});
      disconnect(other, "reconnected");
    }
  }
  const bool needs_slot = request.participates || late_ > 0;
  if (members_.empty() && needs_slot && expected_.size() == sites_ && !expected_.contains(request.name))
    return reject(peer,
                  fmt::format("tried to join as \"{}\", but all {} slots (--sites) are taken", request.name, sites_));
  std::string payload;
  try {
    payload = on_join_(request);
  } catch (const Error& error) {
    peer->sink->close({grpc::StatusCode::FAILED_PRECONDITION, error.what(), std::to_string(error.exit_code())});
    return spdlog::warn("rejected \"{}\": {}", request.name, error.what());
  }
  peer->sink->send(make_frame({FrameType::kJoinResponse}, payload));
  if (request.participates) waiting_[request.name] = peer;
  last_join_ = Time::now();
  if (!members_.empty()) return advance_agreements();
  if (needs_slot) expected_.insert(request.name);
  if (expected_.size() == sites_ && waiting_.size() + late_ >= sites_) start_run();
}

void Coordinator::reject(const std::shared_ptr<Peer>& peer, const std::string& reason, ErrorCode code) {
  if (peer->rank >= 0) return evict(peer, reason);
  unidentified_.erase(peer);
  spdlog::warn("rejected the peer at {} because it {}", peer->address, reason);
  peer->sink->close({grpc::StatusCode::PERMISSION_DENIED, "the server rejected this process because it " + reason,
                     std::to_string(static_cast<int>(code))});
}

void Coordinator::start_run() {
  const std::lock_guard lock(mutex_);  // no data may be relayed before kStart is queued for every rank
  members_ = {root_};
  for (const std::string& name : expected_) {
    ranks_[name] = static_cast<int>(members_.size());
    members_.push_back(waiting_[name]);
  }
  waiting_.clear();
  for (int rank = 0; rank < std::ssize(members_); ++rank) {
    const std::shared_ptr<Peer>& peer = members_[rank];
    if (!peer) continue;
    peer->rank = rank;
    peer->last_seen = Time::now();
    peer->sink->send(
        make_frame({.type = FrameType::kStart, .from = static_cast<int>(members_.size()), .to = rank, .value = -1},
                   absent_ranks()));
  }
}

void Coordinator::evict(const std::shared_ptr<Peer>& peer, const std::string& reason) {
  if (members_[peer->rank] != peer) return;
  {
    const std::lock_guard lock(mutex_);
    const auto remove = [&](std::shared_ptr<Peer>& member, const std::string& cause) {
      member->sink->close({grpc::StatusCode::ABORTED, "this process " + cause + " and was removed from the run"});
      member.reset();
    };
    remove(members_[peer->rank], reason);
    // Some ranks may not know yet of the sites that are rejoining, so those sites have to reconnect.
    for (auto& other : members_)
      if (other && !other->confirmed) remove(other, "was rejoining when another site failed");
  }
  if (all_ready_ || done_) return;
  if (!fault_tolerant_) {
    spdlog::error("\"{}\" {} before training started", peer->name, reason);
    if (launched_) abort(static_cast<int>(ErrorCode::kRun));
    // Rank 0 restarts the rendezvous, and all sites join again.
    return root_->sink->send(make_frame({FrameType::kFailure}, absent_ranks()));
  }
  ++failures_;
  for (const auto& other : members_)
    if (other) other->sink->send(make_frame({FrameType::kFailure}, absent_ranks()));
  broadcast_progress();
  advance_agreements();
}

void Coordinator::broadcast_progress() {
  int64_t min = INT64_MAX;
  for (const auto& peer : members_)
    if (peer) min = std::min(min, peer->progress);
  if (min != slowest_) broadcast({.type = FrameType::kProgress, .value = slowest_ = min});
}

std::vector<int32_t> Coordinator::absent_ranks() const {
  std::vector<int32_t> ranks;
  for (int rank = 0; rank < std::ssize(members_); ++rank)
    if (!members_[rank]) ranks.push_back(rank);
  return ranks;
}

void Coordinator::advance_agreements() {
  const auto all = [&](auto predicate) {
    return std::all_of(members_.begin(), members_.end(), [&](const auto& peer) { return !peer || predicate(*peer); });
  };
  if (!all_ready_ && all([&](const Peer& peer) { return !peer.confirmed || peer.ready == failures_; })) {
    all_ready_ = true;
    broadcast({FrameType::kAllReady});
  }
  if (!querying_ && (request_ > 0 || !waiting_.empty())) {
    querying_ = true;
    for (const auto& peer : members_)
      if (peer) peer->iteration = -1;
    broadcast({FrameType::kQueryIteration});
  }
  if (querying_ && all([](const Peer& peer) { return peer.iteration >= 0; })) {
    ++agreed_iteration_;                                                // at most one decision per iteration
    const int64_t max = root_->iteration + 2 * Communicator::kMaxLead;  // bounds what an untrusted site reports
    for (const auto& peer : members_)
      if (peer) agreed_iteration_ = std::max(agreed_iteration_, std::min(peer->iteration, max));
    for (const int rank : admit_waiting()) broadcast({.type = FrameType::kRejoin, .value = rank});
    broadcast({.type = FrameType::kDecision, .to = static_cast<int32_t>(request_), .value = agreed_iteration_});
    querying_ = false;
    request_ = 0;
  }
}

std::vector<int> Coordinator::admit_waiting() {
  std::vector<int> ranks;
  const std::lock_guard lock(mutex_);
  for (const auto& [name, peer] : waiting_) {
    peer->rank = ranks.emplace_back(ranks_.at(name));
    peer->confirmed = false;
    peer->progress = agreed_iteration_;
    members_[peer->rank] = peer;
  }
  for (const auto& [name, peer] : waiting_)
    peer->sink->send(make_frame({.type = FrameType::kStart,
                                 .from = static_cast<int>(members_.size()),
                                 .to = peer->rank,
                                 .generation = static_cast<int32_t>(failures_),
                                 .value = agreed_iteration_},
                                absent_ranks()));
  waiting_.clear();
  return ranks;
}

void Coordinator::broadcast(const Header& header) {
  for (const auto& peer : members_)
    if (peer) peer->sink->send(make_frame(header));
}

// Waits up to a second for the other ranks to exit first, because a broken stream discards unread frames.
void Coordinator::abort(int exit_code) {
  report_exit_code(exit_code);  // the launcher must not keep waiting for a suspended rank
  for (const auto& peer : members_)
    if (peer && peer != root_) peer->sink->send(make_frame({.type = FrameType::kAbort, .value = exit_code}));
  const auto all_closed = [&] {
    return std::all_of(members_.begin(), members_.end(),
                       [&](const auto& peer) { return !peer || peer == root_ || peer->closed; });
  };
  for (const auto begin = Time::now(); !all_closed() && Time::now() - begin < Seconds(1);)
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  std::_Exit(exit_code);
}

}  // namespace agon
