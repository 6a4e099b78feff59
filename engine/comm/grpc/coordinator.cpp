#include "engine/comm/grpc/coordinator.h"

#include <fmt/ranges.h>

#include <cmath>

#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr Seconds kJoinTimeout(5);       // from connecting to the join request
constexpr Seconds kStallWarning(30);     // see check_stalls()
constexpr Seconds kAuditInterval(60);    // see audit()
constexpr Seconds kRequestInterval(10);  // between a site's join requests, or its checks, after a burst
constexpr Seconds kForgivenAfter(30);    // taking part for this long makes up for one interruption
constexpr int kRequestBurst = 30;
constexpr int kMaxOffenses = 3;        // the last one bans a site
constexpr int kMaxInterruptions = 12;  // so does the last of these
constexpr int kMaxStrangers = 64;      // streams beyond one for each site
constexpr int64_t kMaxLead = Communicator::kMaxLead;
constexpr const char* kNewSiteAdvice = "a new site can join a new run that starts from this one (generator.init_from)";

bool has_request(const Coordinator::PeerPtr& peer) { return peer->request_to_review.has_value(); }
/// Returns whether `peer` is neither a member of the run nor an accepted site that waits to become one.
bool is_stranger(const Coordinator::PeerPtr& peer) { return peer->rank < 0 && !peer->is_waiting; }

}  // namespace

Coordinator::Coordinator(Options options, PeerPtr root)
    : options_(std::move(options)),
      launched_(options_.address.launched),
      root_(std::move(root)),
      names_(options_.known.begin(), options_.known.end()) {
  now_ = last_tick_ = last_join_ = last_flush_ = options_.clock();
}

// Reads the clock once per event, so that a suspension of this process is noticed before any timeout is checked.
std::unique_lock<std::recursive_mutex> Coordinator::enter() {
  std::unique_lock lock(mutex_);
  const auto before = std::exchange(now_, options_.clock());
  if (now_ - before > 3 * kHeartbeatInterval) {  // this process was suspended, so heartbeats may still be unread
    resumed_at_ = now_;
    overslept_ = now_ - before > 2 * timeout_;
    for (const PeerPtr& peer : peers_) peer->last_seen = now_;
  }
  return lock;
}

// ---- Events ---------------------------------------------------------------------------------------------------------

void Coordinator::on_connect(const PeerPtr& peer, const std::string& refusal) {
  const auto lock = enter();
  peer->connected_at = peer->last_seen = now_;
  peers_.push_back(peer);
  if (!refusal.empty()) return refuse(peer, refusal, ErrorCode::kUsage, "");
  if (dismissed_all_ || (done_ && stopping_ && !launched_)) dismiss(*peer);
  if (std::ssize(peers_) <= options_.sites + kMaxStrangers) return;
  // There are too many connections, so close one that is not a site's: from the certificate with the most of them, and
  // preferably the oldest without a pending request. A flood of connections then cannot lock the sites out.
  std::map<std::string, int> strangers_by_certificate;
  for (const PeerPtr& other : peers_) strangers_by_certificate[other->fingerprint] += is_stranger(other);
  const auto eviction_priority = [&](const PeerPtr& other) {
    return std::pair(is_stranger(other) ? strangers_by_certificate[other->fingerprint] : 0, !has_request(other));
  };
  refuse(*std::ranges::max_element(peers_, {}, eviction_priority), "it was idle while too many were connected",
         ErrorCode::kRun);
}

void Coordinator::on_frame(const PeerPtr& peer, ClientFrame frame) {
  const auto lock = enter();
  peer->last_seen = now_;
  if (!peer->connected || frame.has_heartbeat() || (stopping_ && !frame.has_data())) return;
  if (peer->rank >= 0) {
    if (const char* violation = apply(peer, frame)) penalize(peer, fmt::format("sent {}", violation));
  } else if (peer->accepted || has_request(peer)) {
    penalize(peer, "sent a frame before the run had started for it");
  } else if (frame.has_join()) {
    handle_join(peer, frame.join());
  } else {
    refuse(peer, "it did not begin with a join request");
  }
}

void Coordinator::on_close(const PeerPtr& peer) {
  const auto lock = enter();
  if (!peer->connected) return;
  if (has_request(peer)) return refuse(peer, "it disconnected before its join request was answered");
  if (!peer->accepted) return refuse(peer, "it disconnected without sending a join request");
  // If this process was suspended beyond the timeout, the other ranks have given up on it. Unlike sites, ranks that a
  // launcher has started do not reconnect, so the run cannot continue.
  const auto is_responsive = [&](const PeerPtr& other) { return other != peer && other->last_seen > resumed_at_; };
  const bool is_running_member = peer->rank >= 0 && !done_ && !stopping_;
  const bool has_just_woken = overslept_ && now_ - resumed_at_ < Seconds(2);
  if (launched_ && is_running_member && has_just_woken && std::ranges::none_of(peers_, is_responsive)) {
    log_error(
        "the server (rank 0) was suspended for too long and all other ranks have exited; resume the run from its "
        "last checkpoint");
    abort(static_cast<int>(ErrorCode::kRun));
  }
  disconnect(peer, "closed its connection");
}

void Coordinator::tick() {
  const auto lock = enter();
  const Seconds elapsed = std::min<Seconds>(now_ - std::exchange(last_tick_, now_), 3 * kHeartbeatInterval);
  // After an abort, give the other ranks time to leave before stopping, because a broken stream discards unread frames.
  const bool have_left = dismissed_all_ ? peers_.empty() : all_disconnected();
  if (exit_code_ && (have_left || now_ - aborted_at_ > (launched_ ? Seconds(1) : kGracePeriod))) stop();
  if (stopping_) return;
  // This comes first, because removing a peer may start a query that nobody has had time to answer.
  if (!members_.empty() && !all_ready_ && !done_) check_stalls(elapsed);
  for (const PeerPtr& peer : std::vector(peers_))  // a copy, because peers may be removed
    if (peer->connected) check_peer(peer);
  if (!launched_) check_unrequested_data();
  if (!members_.empty() && !waiting_.empty()) advance();  // a backoff may have ended
  if (now_ - last_flush_ > kAuditInterval) flush_audit();
  std::erase_if(request_limits_, [&](const auto& site) { return site.second.is_full(now_); });
  const Seconds limit = rendezvous_timeout(options_.address);
  const bool has_rendezvous_expired = launched_ && members_.empty() && now_ - last_join_ > limit;
  if (has_rendezvous_expired)
    root_->sink->close({ErrorCode::kRun,
                        fmt::format("rendezvous timed out after {} s: expected {} other ranks, got {} [{}]; check that "
                                    "all processes were started with the same MASTER_ADDR, MASTER_PORT and WORLD_SIZE",
                                    limit.count(), options_.sites, names_.size(), fmt::join(names_, ", "))});
}

void Coordinator::check_peer(const PeerPtr& peer) {
  // Nobody waits for a site after the final barrier, and removing it would discard its last frames.
  const bool may_be_silent = launched_ ? peer->is_waiting : all_ready_;
  if (is_stranger(peer) && !has_request(peer)) {
    if (now_ - peer->connected_at > kJoinTimeout) refuse(peer, "it did not ask to take part in time", ErrorCode::kRun);
  } else if (now_ - peer->last_seen > timeout_ && !may_be_silent) {
    remove(peer, fmt::format("sent no heartbeat for {} s", timeout_.count()));
  } else if (!launched_ && peer->sink->backlog() > max_backlog(size())) {
    penalize(peer, "did not read what it was sent");
  } else {
    peer->sink->send(make_frame(&ServerFrame::set_heartbeat, true));
  }
}

// Data that rank 0 still does not expect many iterations after its arrival was never part of a collective.
void Coordinator::check_unrequested_data() {
  for (const auto& [ranks, link] : links_) {
    if (link.held.empty() || !link.expected.empty()) continue;
    const int sender = ranks.first;
    const int64_t progress_at_arrival = link.held.front().second;
    if (root_->progress > progress_at_arrival + 3 * kMaxLead)
      return penalize(members_[sender], "sent unrequested data");  // Stop here, because that may clear links_.
  }
}

const char* Coordinator::apply(const PeerPtr& peer, ClientFrame& frame) {
  const bool is_trusted = launched_ || peer == root_;
  switch (frame.kind_case()) {
    case ClientFrame::kData:
    case ClientFrame::kCredit:
      return relay(peer->rank, frame);
    case ClientFrame::kProgress:
      if (!is_between(frame.progress(), 0, kMaxIteration)) return "an invalid iteration";
      // By going back, a site could make the others wait, and look as if they were stalling.
      peer->progress = is_trusted ? frame.progress() : std::max(peer->progress, frame.progress());
      break;
    case ClientFrame::kRequest:
      if (!is_between(frame.request(), 1, UINT8_MAX)) return "an invalid request";
      peer->request = std::max(peer->request, frame.request());
      break;
    case ClientFrame::kIteration:
      if (!querying_ || peer->iteration >= 0 || frame.iteration() < 0) return "an unrequested or invalid answer";
      peer->iteration = frame.iteration();
      break;
    case ClientFrame::kReady:
      if (!is_between(frame.ready(), 0, generation_)) return "an invalid generation";
      peer->ready = frame.ready();
      break;
    case ClientFrame::kAbort:
      if (!is_trusted) return "an abort, which only rank 0 may send";
      abort(frame.abort());
      break;
    default:
      return "a frame that is malformed or out of order";
  }
  advance();
  return nullptr;
}

// ---- Data -----------------------------------------------------------------------------------------------------------

const char* Coordinator::relay(int from, ClientFrame& frame) {
  const int to = frame.has_data() ? frame.data().peer() : frame.credit().peer();
  const int generation = frame.has_data() ? frame.data().generation() : frame.credit().generation();
  if (!is_between(to, 0, size() - 1) || !is_between(generation, 0, generation_)) return "an invalid rank or generation";
  if (generation < generation_ || !members_[to]) return nullptr;  // sent before a failure, or to a rank that has left
  if (frame.has_credit()) return return_credit(/*receiver=*/from, /*sender=*/to);
  // Hold the data until deliver() finds that rank 0 expects it.
  Link& link = links_[{from, to}];
  const int64_t cost = window_cost(frame.data());
  if (cost == 0) return "malformed data";
  if (link.in_flight >= window_bytes(size())) return "more data than the receiver has asked for";
  link.in_flight += cost;
  for (std::string& chunk : *frame.mutable_data()->mutable_chunks())
    link.held.emplace_back(std::move(chunk), root_->progress);
  deliver(from, to);
  return nullptr;
}

const char* Coordinator::return_credit(int receiver, int sender) {
  const int64_t consumed = window_bytes(size()) / 2;
  Link& link = links_[{sender, receiver}];
  if (link.delivered < consumed) return "credit for data that it has not received";
  link.in_flight -= consumed;
  link.delivered -= consumed;

  ServerFrame credit;  // built anew, so that unknown fields stay behind
  credit.mutable_credit()->set_peer(receiver);
  credit.mutable_credit()->set_generation(generation_);
  members_[sender]->sink->send(std::move(credit));
  deliver(sender, receiver);
  return nullptr;
}

void Coordinator::expect(std::span<const Relay::Message> messages, int generation) {
  const auto lock = enter();
  ++collectives_;
  if (generation != generation_) return;
  for (const Relay::Message& message : messages) {
    Link& link = links_[{message.from, message.to}];
    for_each_chunk(message.bytes, [&](size_t, size_t size) {
      // Ranks from a launcher are trusted, so their chunk may have been delivered before this announcement.
      if (link.unannounced > 0)
        --link.unannounced;
      else
        link.expected.emplace_back(size, collectives_);
    });
  }
  for (const Relay::Message& message : messages) deliver(message.from, message.to);
}

// Packs the held chunks into new frames, and sends them as long as the receiver's flow control window has room.
void Coordinator::deliver(int from, int to) {
  const auto found = links_.find({from, to});
  if (found == links_.end() || !members_.at(to)) return;
  Link& link = found->second;
  // A site's chunk waits until rank 0 expects it. Ranks from a launcher are trusted, so theirs need not.
  const auto has_deliverable_chunk = [&] { return !link.held.empty() && (launched_ || !link.expected.empty()); };
  while (has_deliverable_chunk() && link.delivered < window_bytes(size())) {
    ServerFrame frame;
    wire::Data& data = *frame.mutable_data();
    data.set_peer(from);
    data.set_generation(generation_);
    const int64_t delivered_before = link.delivered;
    while (has_deliverable_chunk() && link.delivered - delivered_before < kChunkBytes) {
      std::string& chunk = link.held.front().first;
      if (link.expected.empty()) {
        ++link.unannounced;
      } else if (const size_t expected_size = link.expected.front().first; chunk.size() == expected_size || launched_) {
        link.expected.pop_front();
      } else {
        return penalize(
            members_[from],
            fmt::format("sent a message of the wrong size to rank {} (expected a chunk of {} bytes, got {})", to,
                        expected_size, chunk.size()));
      }
      link.delivered += std::ssize(chunk) + kChunkOverhead;
      data.add_chunks(std::move(chunk));
      link.held.pop_front();
    }
    members_[to]->sink->send(std::move(frame));
  }
}

// Blames only the members that are not themselves waiting for another. In order of precedence, those are the members
//   1. that have not answered a query, which needs no other rank;
//   2. that owe data or flow control credit in the oldest incomplete collective;
//   3. that have not reached the final barrier, if rank 0 has;
//   4. that lag behind rank 0.
// A member's stall time is reset only when the whole run advances, so sending a trickle of data does not reset it.
void Coordinator::check_stalls(Seconds elapsed) {
  int64_t oldest_collective = collectives_ + 1;
  for (const auto& [ranks, link] : links_)
    if (!link.expected.empty()) oldest_collective = std::min(oldest_collective, link.expected.front().second);
  std::set<int> owing;
  for (const auto& [ranks, link] : links_) {
    if (link.expected.empty() || link.expected.front().second != oldest_collective) continue;
    const auto [sender, receiver] = ranks;
    const bool has_window_room = link.delivered < window_bytes(size());
    owing.insert(has_window_room ? sender : receiver);
  }
  const auto holds_up = [&](const Peer& peer) {
    if (querying_) return peer.iteration < 0;
    if (!owing.empty()) return owing.contains(peer.rank);
    if (root_->ready == generation_) return peer.confirmed && peer.ready != generation_;
    return root_->progress - peer.progress > kMaxLead / 2;
  };
  const std::pair<int64_t, int64_t> position(oldest_collective, slowest_);
  const bool has_moved = position != position_;
  position_ = position;
  const Seconds limit(options_.address.stall_timeout);
  for (const PeerPtr& peer : peers_) {
    if (has_moved) peer->stalled = {};
    if (peer->rank < 0 || !holds_up(*peer)) continue;
    if (peer->stalled < kStallWarning && peer->stalled + elapsed >= kStallWarning)
      log_warning("waiting for \"{}\", which is connected but has held up the run for {} s", peer->name,
                  kStallWarning.count());
    peer->stalled += elapsed;
  }
  for (const PeerPtr& peer : std::vector(peers_))
    if (peer->stalled > limit && !launched_)
      penalize(peer, fmt::format("held up the run for {} s (world.stall_timeout)", limit.count()));
}

// ---- Joining and agreements -----------------------------------------------------------------------------------------

void Coordinator::handle_join(const PeerPtr& peer, const wire::Join& join) {
  peer->name = peer_text(join.name().substr(0, 256));
  const std::string& name = peer->name;
  if (join.version() != kProtocolVersion)
    return refuse(peer,
                  fmt::format("it uses protocol version {} (the server expects protocol version {}; upgrade agon {})",
                              int{join.version()}, kProtocolVersion,
                              join.version() > kProtocolVersion ? "on the server" : "at the site"));
  if (name.empty() || name != join.name()) return refuse(peer, "its name is empty, too long or not printable");
  if (!options_.address.credentials.certificate.empty() && peer->common_name != name)
    return refuse(peer, fmt::format("it uses the name \"{}\", but its certificate was issued to \"{}\" (CN); pass that "
                                    "name with --name",
                                    name, peer_text(peer->common_name)));
  if (!has_place(peer, join.participates())) return;
  RateLimit& limit =
      request_limits_.try_emplace({name, join.participates()}, kRequestBurst, kRequestInterval).first->second;
  if (!launched_ && !limit.try_take(now_))
    return refuse(peer,
                  fmt::format("it has sent too many requests; try again in {} s", std::ceil(limit.delay(now_).count())),
                  ErrorCode::kRun);
  peer->request_to_review = {name, join.metadata(), join.participates()};
  requested_.notify_one();
}

bool Coordinator::has_place(const PeerPtr& peer, bool participates) {
  const std::string& name = peer->name;
  const bool started = !members_.empty();
  const bool ended = all_ready_ || done_;
  const auto turn_away = [&](const std::string& reason, ErrorCode code = ErrorCode::kUsage) {
    refuse(peer, reason, code);
    return false;
  };
  if (participates && !is_banned(name)) {
    if (ended || (started && !names_.contains(name)))
      return turn_away(fmt::format("it tried to join as \"{}\" after the run had {}; {}", name,
                                   ended ? "ended" : "started",
                                   names_.contains(name) ? "ask the operator for the generator" : kNewSiteAdvice));
    // This may be the same site reconnecting before its old connection has timed out. With a certificate as proof it
    // replaces a silent connection; otherwise it has to retry.
    PeerPtr other;  // an existing connection under the same name
    if (waiting_.contains(name))
      other = waiting_[name];
    else if (started)
      other = members_[rank_of(name)];
    if (other && (peer->common_name.empty() || now_ - other->last_seen < timeout_ / 2))
      return turn_away(fmt::format("it tried to join as \"{}\", which is already connected", name), ErrorCode::kRun);
    if (other) remove(other, "was replaced by another one with this site's certificate", ErrorCode::kUsage);
  }
  if (is_banned(name)) return turn_away("it is banned from this run; contact the server's operator");
  // Check for a free slot only when the request is reviewed, because earlier reviews may take a slot or free one.
  const bool needs_slot = !started && (participates || options_.late != 0);
  const bool is_under_review = has_request(peer);
  if (!is_under_review || !needs_slot) return true;
  if (std::ssize(names_) < options_.sites || names_.contains(name)) return true;
  return turn_away(fmt::format("it tried to join as \"{}\", but all {} slots (--sites) are taken; {}", name,
                               options_.sites, kNewSiteAdvice));
}

bool Coordinator::wait_for_request(std::stop_token stop) {
  std::unique_lock lock(mutex_);
  return requested_.wait(lock, std::move(stop), [&] { return !stopping_ && std::ranges::any_of(peers_, has_request); });
}

void Coordinator::review_request() {
  auto lock = enter();
  const auto oldest = std::ranges::find_if(peers_, has_request);
  if (stopping_ || oldest == peers_.end()) return;
  const PeerPtr peer = *oldest;  // NOLINT(performance-unnecessary-copy-initialization): peers_ may change meanwhile
  JoinRequest request = *peer->request_to_review;
  if (!has_place(peer, request.participates)) return;
  request.run_started = !members_.empty();  // only this thread starts the run
  const auto begin = now_;
  reviewing_ = true;
  lock.unlock();  // on_join may be slow, so let other events be handled meanwhile.
  std::string payload;
  std::optional<Error> refusal;
  try {
    payload = options_.on_join(request);
  } catch (const std::exception& error) {
    const auto* const known = dynamic_cast<const Error*>(&error);
    refusal.emplace(known ? known->code() : ErrorCode::kData, peer_text(error.what()));
  }
  lock = enter();
  reviewing_ = false;
  if (stopping_) return;
  // Charge every second of the review as another request, so that a site cannot keep this thread busy.
  request_limits_.try_emplace({request.name, request.participates}, kRequestBurst, kRequestInterval)
      .first->second.take(now_, std::floor(Seconds(now_ - begin).count()));
  const bool left_during_review = !refusal && !peer->connected && request.participates && !request.run_started;
  if (left_during_review) departed_.push_back(request.name);
  release_slots();
  if (refusal) {
    if (peer->connected) refuse(peer, refusal->what(), refusal->code(), "");
  } else if (!request.run_started || (peer->connected && has_place(peer, request.participates))) {
    accept(peer, request.participates, std::move(payload));
  }
}

void Coordinator::release_slots() {
  if (reviewing_) return;
  for (const std::string& name : std::exchange(departed_, {}))
    if (!(options_.on_leave && options_.on_leave(name))) names_.erase(name);
}

void Coordinator::accept(const PeerPtr& peer, bool participates, std::string payload) {
  const std::string& name = peer->name;
  if (peer->connected) {
    peer->request_to_review.reset();
    peer->accepted = true;
    peer->connected_at = last_join_ = now_;
    audit("connected", *peer, {{"participates", participates}});
    ServerFrame response;
    response.set_accept(std::move(payload));
    peer->sink->send(std::move(response));
    peer->is_waiting = participates;
    if (participates) waiting_[name] = peer;
  }
  const bool has_started = !members_.empty();
  if (has_started) {
    if (participates) schedule_rejoin(peer);
    return;
  }
  if (options_.on_leave)  // on_join may have cancelled the registration of an absent site
    std::erase_if(
        names_, [&](const auto& site) { return site != name && !waiting_.contains(site) && !options_.on_leave(site); });
  const bool takes_slot = participates ? peer->connected : options_.late > 0;
  if (takes_slot) names_.insert(name);
  start_if_complete();
}

void Coordinator::schedule_rejoin(const PeerPtr& peer) {
  // Delay the readmission a little. A site that leaves again at once, e.g. because it refuses the settings, then
  // does not interrupt the run.
  const auto earliest = now_ + std::chrono::duration_cast<Time::duration>(Seconds(options_.address.rejoin_delay / 2));
  peer->admitted_at = std::max(earliest, (*options_.address.conduct)[peer->name].backoff_end);
  if (peer->admitted_at > earliest)
    peer->sink->send(make_frame(&ServerFrame::set_backoff,
                                std::chrono::ceil<std::chrono::duration<int32_t>>(peer->admitted_at - now_).count()));
  advance();
}

void Coordinator::start_if_complete() {
  const int64_t banned = std::ranges::count_if(names_, [&](const std::string& site) { return is_banned(site); });
  const int64_t may_be_absent = std::max<int64_t>(options_.late, banned);
  const bool has_enough_sites = !waiting_.empty() && std::ssize(waiting_) + may_be_absent >= options_.sites;
  if (std::ssize(names_) < options_.sites || !has_enough_sites) return;
  members_.resize(names_.size() + 1);
  root_->rank = 0;
  members_[0] = root_;
  admit_waiting(/*iteration=*/-1);
}

std::vector<int> Coordinator::admit_waiting(int64_t iteration) {
  const bool starts_run = iteration < 0;
  std::vector<int> ranks;
  for (const auto& [name, peer] : std::map(waiting_)) {
    if (peer->admitted_at > now_) continue;  // Its rejoin delay has not ended.
    waiting_.erase(name);
    peer->rank = rank_of(name);
    ranks.push_back(peer->rank);
    members_[peer->rank] = peer;
    peer->is_waiting = false;
    peer->confirmed = starts_run;  // A site that rejoins awaits confirm_rejoined().
    peer->progress = iteration;
    peer->last_seen = peer->admitted_at = now_;
  }
  if (starts_run) ranks.push_back(0);  // Rank 0 needs a Start frame too.
  ServerFrame frame;
  wire::Start& start = *frame.mutable_start();
  start.set_size(size());
  start.set_generation(generation_);
  start.set_iteration(iteration);
  *start.mutable_absent() = failure_frame().failure().absent();
  for (const int rank : ranks) {
    start.set_rank(rank);
    members_[rank]->sink->send(frame);
  }
  return ranks;
}

void Coordinator::advance() {
  if (stopping_) return;
  int64_t slowest = kMaxIteration;  // the lowest progress; -1 while a member has not reported any
  int64_t furthest = 0;             // the highest answer to the query
  bool all_ready = true;            // for the final barrier
  bool all_answered = true;
  for (const PeerPtr& peer : members_) {
    if (!peer) continue;
    slowest = std::min(slowest, peer->progress);
    furthest = std::max(furthest, peer->iteration);
    all_ready &= !peer->confirmed || peer->ready == generation_;
    all_answered &= peer->iteration >= 0;
  }
  const int request = request_to_grant();
  const bool readmits =
      !all_ready && std::ranges::any_of(waiting_, [&](const auto& site) { return site.second->admitted_at <= now_; });
  if (slowest >= 0 && slowest != slowest_) {
    slowest_ = slowest;
    broadcast(make_frame(&ServerFrame::set_progress, slowest));
  }
  if (all_ready && !std::exchange(all_ready_, true)) broadcast(make_frame(&ServerFrame::set_all_ready, true));

  // A request or a rejoin must take effect in the same iteration on all ranks. So first query every rank's iteration,
  // and then announce a decision for an iteration that none has passed.
  if (querying_) {
    if (all_answered) announce_decision(request, furthest);
    return;
  }
  const bool needs_decision = request > 0 || readmits;
  const bool may_decide = launched_ || decided_ < root_->progress + 4 * kMaxLead;  // sites must not pile up decisions
  if (needs_decision && slowest >= 0 && may_decide) query_iterations();
}

int Coordinator::request_to_grant() {
  int highest = 0;                                     // the highest request of any member
  int unanimous = all_disconnected() ? 0 : UINT8_MAX;  // the highest request that all sites support
  for (const PeerPtr& peer : members_) {
    if (!peer) continue;
    highest = std::max(highest, peer->request);
    if (peer != root_) unanimous = std::min(unanimous, peer->request);
  }
  if (launched_) return highest;
  // Sites are not trusted, so none of them can stop the run alone.
  return root_->request > 0 ? root_->request : unanimous;
}

void Coordinator::query_iterations() {
  querying_ = true;
  for (const PeerPtr& peer : members_)
    if (peer) peer->iteration = -1;
  broadcast(make_frame(&ServerFrame::set_query, true));
}

void Coordinator::announce_decision(int request, int64_t furthest) {
  querying_ = false;
  // There is at most one decision per iteration, and no honest rank is further ahead than this.
  decided_ = std::max(decided_ + 1, std::min(furthest, root_->iteration + 2 * kMaxLead));
  for (const PeerPtr& peer : members_)
    if (peer && peer->request <= request) peer->request = 0;
  ServerFrame frame;
  frame.mutable_decision()->set_iteration(decided_);
  frame.mutable_decision()->set_request(request);
  for (const int rank : admit_waiting(decided_)) frame.mutable_decision()->add_rejoined(rank);
  broadcast(frame);
}

// Rank 0 comes last, because its answer to a query may change the members.
void Coordinator::broadcast(const ServerFrame& frame) {
  for (int rank = size() - 1; rank >= 0; --rank)
    if (members_[rank]) members_[rank]->sink->send(frame);
}

ServerFrame Coordinator::failure_frame() const {
  ServerFrame frame;
  for (int rank = 0; rank < size(); ++rank)
    if (!members_[rank]) frame.mutable_failure()->add_absent(rank);
  return frame;
}

// ---- Calls from rank 0 ----------------------------------------------------------------------------------------------

void Coordinator::enable_fault_tolerance(Seconds timeout) {
  const auto lock = enter();
  timeout_ = timeout;
  fault_tolerant_ = true;
}

// Confirms only `ranks`, and only in their generation: other sites may already be admitted for a later iteration, and
// after a failure the same ranks may have been admitted anew.
void Coordinator::confirm_rejoined(std::span<const int> ranks, int generation) {
  const auto lock = enter();
  for (const int rank : ranks)
    if (generation == generation_ && members_.at(rank)) members_[rank]->confirmed = true;
}

std::vector<std::string> Coordinator::addresses_in_use() {
  const std::lock_guard lock(mutex_);
  std::vector<std::string> addresses;
  for (const PeerPtr& peer : peers_)
    if (peer->accepted || has_request(peer)) addresses.push_back(peer->address);
  return addresses;
}

void Coordinator::revoke(const PeerPtr& peer) {
  const auto lock = enter();
  if (!peer->connected) return;
  if (is_stranger(peer)) return refuse(peer, "its certificate has been revoked");
  log_warning("removed \"{}\" because its certificate has been revoked", peer->name);
  remove(peer, "uses a certificate that has been revoked", ErrorCode::kUsage);
}

void Coordinator::finish() {
  const auto lock = enter();
  done_ = true;
  for (const PeerPtr& peer : std::vector(peers_))
    if (peer->is_waiting || !peer->confirmed) {
      dismiss(*peer);
      forget(peer, "was rejoining when the run ended");
    }
  broadcast(make_frame(&ServerFrame::set_done, true));
}

bool Coordinator::all_disconnected() {
  const std::lock_guard lock(mutex_);
  return std::ranges::none_of(peers_, [](const PeerPtr& peer) { return peer->rank > 0; });
}

void Coordinator::abort(int exit_code) {
  options_.on_abort(exit_code);
  stopping_ = true;
  exit_code_ = exit_code;
  aborted_at_ = now_;
  dismissed_all_ = options_.address.stop_requested();
  for (const PeerPtr& peer : peers_) {
    if (launched_) peer->sink->drop_data();
    if (dismissed_all_)
      dismiss(*peer);
    else if (peer->rank > 0)
      peer->sink->send(make_frame(&ServerFrame::set_abort, exit_code));
  }
}

void Coordinator::stop() {
  const auto lock = enter();
  stopping_ = true;
  for (const PeerPtr& peer : peers_)
    if (done_ && !launched_ && peer->rank < 0) dismiss(*peer);  // its join request will not be answered
  while (!peers_.empty()) disconnect(peers_.back(), "was connected when the server stopped");
  flush_audit();
  if (exit_code_) root_->sink->send(make_frame(&ServerFrame::set_abort, *exit_code_));
}

// ---- Leaving --------------------------------------------------------------------------------------------------------

void Coordinator::dismiss(const Peer& peer) {
  peer.sink->drop_data();
  peer.sink->send(make_frame(&ServerFrame::set_abort, 0));
}

// These functions copy `peer`, because they may erase it from the container that the caller has it from.
// NOLINTBEGIN(performance-unnecessary-value-param)
void Coordinator::refuse(PeerPtr peer, const std::string& reason, ErrorCode code, const char* prefix) {
  if (audit("refused", *peer, {{"reason", reason}}))
    log_warning("rejected {}: {}", peer->name.empty() ? "the peer at " + peer->address : '"' + peer->name + '"',
                reason);
  peer->sink->close({code, prefix + reason});
  disconnect(peer, "was refused");
}

bool Coordinator::is_banned(const std::string& name) const {
  const auto found = options_.address.conduct->find(name);
  return found != options_.address.conduct->end() && found->second.offenses >= kMaxOffenses;
}

void Coordinator::penalize(PeerPtr peer, const std::string& reason) {
  if (!peer || !peer->connected || peer == root_) return;
  // Anybody may send a check request under a site's name, unless TLS is used.
  if (is_stranger(peer)) return refuse(peer, "it " + reason);
  peer->admitted_at = now_;  // so that charge_departure() gives no credit for the time in this connection
  peer->stalled = {};
  const int offenses = ++(*options_.address.conduct)[peer->name].offenses;
  const bool banned = offenses >= kMaxOffenses;
  log_warning("{} \"{}\" because it {}", banned ? "banned" : "removed", peer->name, reason);
  remove(peer, reason, banned ? ErrorCode::kUsage : ErrorCode::kRun);
}

void Coordinator::remove(PeerPtr peer, const std::string& reason, ErrorCode code) {
  if (!peer->connected) return;
  const bool banned = is_banned(peer->name);
  audit("removed", *peer, {{"reason", reason}, {"banned", banned}});
  peer->sink->close(
      {code, fmt::format("this process {} and was {} from the run", reason, banned ? "banned" : "removed")});
  disconnect(peer, reason);
}

void Coordinator::disconnect(PeerPtr peer, const std::string& reason) {
  forget(peer, reason);
  if (peer->rank < 0 || stopping_) return;
  cancel_rejoins();
  if (all_ready_ || done_) return;
  if (!launched_) charge_departure(*peer);
  announce_failure(*peer, reason);
}
// NOLINTEND(performance-unnecessary-value-param)

void Coordinator::forget(const PeerPtr& peer, const std::string& reason) {
  peer->connected = false;
  std::erase(peers_, peer);
  if (peer->accepted) audit("disconnected", *peer, {{"reason", reason}, {"bytes", peer->sink->traffic()}});
  if (peer->is_waiting) {
    waiting_.erase(peer->name);
    if (members_.empty() && !stopping_) departed_.push_back(peer->name);
    release_slots();
  }
  if (peer->rank >= 0) members_[peer->rank].reset();
}

void Coordinator::cancel_rejoins() {
  for (const PeerPtr& other : std::vector(peers_))
    if (!other->confirmed) {
      members_[std::exchange(other->rank, -1)].reset();
      remove(other, "was rejoining when another site failed");
    }
}

void Coordinator::announce_failure(const Peer& peer, const std::string& reason) {
  if (!fault_tolerant_) {
    log_error("\"{}\" {} before training started", peer.name, reason);
    if (launched_) return abort(static_cast<int>(ErrorCode::kRun));
    return root_->sink->send(failure_frame());  // rank 0 restarts the rendezvous, and all sites join again
  }
  ++generation_;
  links_.clear();
  for (const PeerPtr& member : members_)
    if (member) member->sink->drop_data();  // or else the next generation's data would pile up behind it
  broadcast(failure_frame());
  advance();
}

// Time spent taking part makes up for earlier departures, so that a site on a flaky link gets through a long run.
void Coordinator::charge_departure(const Peer& peer) {
  SiteConduct& conduct = (*options_.address.conduct)[peer.name];
  if (is_banned(peer.name)) return;
  // Count this departure and the time for which the site has stalled, less a credit for the time it has taken part.
  const Seconds took_part = std::max<Seconds>(Seconds::zero(), now_ - peer.admitted_at - peer.stalled);
  conduct.interruptions = std::max(0.0, conduct.interruptions - took_part / kForgivenAfter) + 1;
  conduct.stalled = std::max(0.0, conduct.stalled - took_part.count() / 2) + peer.stalled.count();
  // Leaving just before the timeout, again and again, would stall the run as well.
  if (conduct.stalled > options_.address.stall_timeout) {
    conduct.stalled = 0;
    const bool banned = ++conduct.offenses >= kMaxOffenses;
    log_warning("\"{}\" has repeatedly held up the run and then left{}", peer.name, banned ? ", and is banned" : "");
    audit("removed", peer, {{"reason", "repeatedly held up the run and then left"}, {"banned", banned}});
    if (banned) return;
  }
  // If all sites have left, the fault is probably the server's, so forgive every site one departure.
  if (all_disconnected()) {
    for (const std::string& name : names_) {
      double& interruptions = (*options_.address.conduct)[name].interruptions;
      interruptions = std::max(0.0, interruptions - 1);
    }
    return;
  }
  // From the second departure on, the site must wait exponentially longer to rejoin. In the end it is banned.
  const int count = static_cast<int>(std::ceil(conduct.interruptions));
  if (count < 2) return;
  const std::string reason = fmt::format("has left the run {} times in quick succession", count);
  if (count >= kMaxInterruptions) {
    conduct.offenses = kMaxOffenses;
    log_warning("banned \"{}\" because it {}", peer.name, reason);
    audit("banned", peer, {{"reason", reason}});
    return;
  }
  const Seconds backoff(std::ldexp(options_.address.rejoin_delay, count - 2));
  conduct.backoff_end = now_ + std::chrono::duration_cast<Time::duration>(backoff);
  if (audit("backoff", peer, {{"reason", reason}, {"seconds", backoff.count()}}))
    log_warning("\"{}\" {}, and may rejoin in {:g} s", peer.name, reason, backoff.count());
}

// Counts per certificate, so that one peer's flood hides no events of another.
bool Coordinator::audit(const std::string& event, const Peer& peer, nlohmann::json fields) {
  const AuditQuota fresh{.limit = RateLimit(/*burst=*/20 + 2 * options_.sites, kAuditInterval)};
  AuditQuota& quota = audited_.try_emplace({event, peer.fingerprint}, fresh).first->second;
  if (!quota.limit.try_take(now_)) {
    ++quota.omitted;
    return false;
  }
  fields.update({{"peer", peer.common_name.empty() ? peer.name : peer.common_name},
                 {"address", peer.address},
                 {"fingerprint", peer.fingerprint}});
  options_.address.audit(event, fields);
  return true;
}

void Coordinator::flush_audit() {
  last_flush_ = now_;
  for (auto& [key, quota] : audited_)
    if (const int64_t omitted = std::exchange(quota.omitted, 0); omitted > 0)
      options_.address.audit(key.first,
                             {{"fingerprint", key.second}, {"count", omitted}, {"reason", "too many to list"}});
  std::erase_if(audited_, [&](const auto& entry) { return entry.second.limit.is_full(now_); });
}

}  // namespace agon
