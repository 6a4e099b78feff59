#include "engine/comm/grpc/client.h"

#include <cstdio>
#include <cstdlib>

namespace agon {
namespace {

/// Returns `ranks` as a set, or nothing if one is repeated or not a client's in a run of `size` ranks.
std::optional<std::set<int>> client_ranks(const google::protobuf::RepeatedField<int32_t>& ranks, int size) {
  std::set<int> distinct;
  for (const int rank : ranks)
    if (!is_between(rank, 1, size - 1) || !distinct.insert(rank).second) return std::nullopt;
  return distinct;
}

}  // namespace

void Client::post(ClientFrame frame) {
  if (state_ != ConnectionState::kViolated) send_frame(std::move(frame));
}

void Client::wait(std::unique_lock<std::mutex>& lock, const auto& ready) {
  while (state_ == ConnectionState::kViolated || !ready()) {
    if (has_failure()) throw_failure();
    changed_.wait(lock);
  }
}

// Splits the messages into chunks, and serves whichever peer is ready: one whose flow control window has room, or one
// whose data has arrived. With a fixed order, one slow peer would hold up the flow control credit of the others.
void Client::exchange(std::span<const Outgoing> out, std::span<const Incoming> in) {
  if (rejoining_) return;
  Chunks sends;
  Chunks receives;
  const auto add = [](auto& chunks, const void* data, size_t bytes) {
    char* const first = static_cast<char*>(const_cast<void*>(data));
    for_each_chunk(bytes, [&](size_t offset, size_t size) { chunks.emplace_back(first + offset, size); });
  };
  for (const Outgoing& message : out) add(sends[message.to], message.data, message.bytes);
  for (const Incoming& message : in) add(receives[message.from], message.data, message.bytes);
  const auto has_credit = [&](const auto& to) { return links_[{generation_, to.first}].sent < window_bytes(size_); };
  const auto has_data = [&](const auto& from) { return !links_[{generation_, from.first}].inbox.empty(); };
  while (!sends.empty() || !receives.empty()) {
    Chunks::iterator to;
    Chunks::iterator from;
    std::unique_lock lock(mutex_);
    wait(lock, [&] {
      to = std::ranges::find_if(sends, has_credit);
      if (to != sends.end()) return true;
      from = std::ranges::find_if(receives, has_data);
      return from != receives.end();
    });
    lock.unlock();
    if (to != sends.end()) {
      send_chunks(to->first, to->second);
      if (to->second.empty()) sends.erase(to);
    } else {
      receive_chunk(from->first, from->second);
      if (from->second.empty()) receives.erase(from);
    }
  }
}

void Client::send_chunks(int to, Chunks::mapped_type& chunks) {
  ClientFrame frame;
  wire::Data& data = *frame.mutable_data();
  data.set_peer(to);
  data.set_generation(generation_);
  int64_t cost = 0;  // bytes of the flow control window that this frame uses
  while (!chunks.empty() && cost < kChunkBytes) {
    data.add_chunks()->append(chunks.front().data(), chunks.front().size());
    cost += std::ssize(chunks.front()) + kChunkOverhead;
    chunks.pop_front();
  }
  std::unique_lock lock(mutex_);
  links_[{generation_, to}].sent += cost;
  lock.unlock();
  post(std::move(frame));
}

void Client::receive_chunk(int from, Chunks::mapped_type& chunks) {
  std::unique_lock lock(mutex_);
  Link& link = links_[{generation_, from}];
  const std::string chunk = std::move(link.inbox.front());
  link.inbox.pop_front();
  if (chunk.size() != chunks.front().size()) {
    if (is_site()) {  // the coordinator checks the size of what it relays
      reject(lock, fmt::format("a message of the wrong size (expected a chunk of {} bytes from rank {}, got {})",
                               chunks.front().size(), from, chunk.size()));
      throw_failure();
    }
    fail(ErrorCode::kUsage,
         "rank {} expected {} bytes from rank {}, got {}; check that all processes use the same settings and data",
         rank_, chunks.front().size(), from, chunk.size());
  }
  link.buffered -= std::ssize(chunk) + kChunkOverhead;
  link.consumed += std::ssize(chunk) + kChunkOverhead;
  // Whenever half a flow control window has been consumed, a Credit frame lets the sender send that much more.
  const bool acknowledges = link.consumed >= window_bytes(size_) / 2;
  if (acknowledges) link.consumed -= window_bytes(size_) / 2;
  lock.unlock();
  chunk.copy(chunks.front().data(), chunk.size());
  chunks.pop_front();
  if (!acknowledges) return;
  ClientFrame frame;
  frame.mutable_credit()->set_peer(from);
  frame.mutable_credit()->set_generation(generation_);
  post(std::move(frame));
}

uint8_t Client::sync_control(int64_t iteration, uint8_t request) {
  rejoined_.clear();
  std::unique_lock lock(mutex_);
  iteration_ = iteration;  // a query may follow the first progress immediately
  furthest_ = std::max(furthest_, iteration);
  rejoining_ = false;
  lock.unlock();
  if (request > pending_request_) {
    pending_request_ = request;
    post(make_frame(&ClientFrame::set_request, request));
  }
  // Report progress every few iterations, and after a failure has set the iteration back.
  if (iteration < reported_progress_ || iteration >= reported_progress_ + kMaxLead / 2) {
    reported_progress_ = iteration;
    post(make_frame(&ClientFrame::set_progress, iteration));
  }
  // Wait while the coordinator is deciding on a request, or while this rank is too far ahead of the slowest.
  lock.lock();
  wait(lock, [&] { return !awaiting_decision_ && iteration <= slowest_ + kMaxLead; });
  if (has_failure()) throw_failure();
  iteration_ = iteration + 1;
  // Apply the coordinator's decision for this iteration, if there is one: a control request, and ranks that rejoin.
  const auto decision = decisions_.find(iteration);
  if (decision == decisions_.end()) return 0;
  pending_request_ = 0;
  rejoined_.assign(decision->second.rejoined().begin(), decision->second.rejoined().end());
  for (const int rank : rejoined_) {
    absent_.erase(rank);
    failed_.erase(rank);
  }
  return static_cast<uint8_t>(decision->second.request());
}

void Client::final_barrier() {
  rejoined_.clear();
  post(make_frame(&ClientFrame::set_ready, generation_));
  std::unique_lock lock(mutex_);
  wait(lock, [&] { return all_ready_; });
}

void Client::reconfigure() {
  const std::lock_guard lock(mutex_);
  generation_ = failures_;
  absent_ = failed_;
  rejoined_.clear();  // the failure has cancelled their rejoin
  std::erase_if(links_, [&](const auto& link) { return link.first.first != generation_; });
}

bool Client::is_logging_rank() const {
  if (is_site()) return true;  // every site has its own user
  if (state_ == ConnectionState::kConnected) return is_root_;
  const std::lock_guard lock(mutex_);
  int first = 1;  // lowest surviving rank
  while (failed_.contains(first)) ++first;
  return rank_ == first;
}

void Client::check_failures(bool wait) {
  if (wait) {
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, 3 * timeout_.load(), [&] { return has_failure(); });
  }
  if (has_failure()) throw_failure();
}

void Client::throw_failure() const {
  if (state_ == ConnectionState::kEnded) throw RunEnded();
  if (state_ == ConnectionState::kEvicted || state_ == ConnectionState::kViolated)
    throw Evicted(close_reason_->code(), close_reason_->what());
  if (state_ == ConnectionState::kBroken)
    throw RootFailure(ErrorCode::kRun,
                      "lost the connection to the server (rank 0); resume the run from its last checkpoint");
  throw ProcessFailure();
}

void Client::abort(int exit_code) {
  std::fflush(nullptr);
  if (!is_site() && state_ == ConnectionState::kConnected) {
    post(make_frame(&ClientFrame::set_abort, exit_code));
    std::unique_lock lock(mutex_);  // the coordinator's abort normally terminates this process first
    const Seconds limit = Seconds(3) + (has_sites_ ? kGracePeriod : Seconds::zero());
    changed_.wait_for(lock, limit, [&] { return state_ != ConnectionState::kConnected; });
  }
  std::_Exit(exit_code);
}

std::string Client::wait_for_response() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return payload_ || close_reason_; });
  if (!payload_ && state_ == ConnectionState::kEnded) throw RunEnded();
  if (!payload_ || state_ == ConnectionState::kViolated) throw *close_reason_;
  return *payload_;
}

bool Client::starts_within(std::chrono::duration<double> limit) {
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, limit, [&] { return size_ > 0 || close_reason_; });
}

int64_t Client::wait_for_start() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return size_ > 0 || close_reason_; });
  if (state_ == ConnectionState::kEnded) throw RunEnded();
  if (size_ == 0 || state_ == ConnectionState::kViolated) throw *close_reason_;
  return iteration_;
}

void Client::wait_for_root(int) {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return done_ || state_ != ConnectionState::kConnected; });
  // Eviction after the final barrier is harmless.
  if (state_ == ConnectionState::kViolated || (state_ != ConnectionState::kEvicted && !done_)) throw_failure();
}

Error Client::on_close(const Error& reason, bool evicted) {
  const std::lock_guard lock(mutex_);
  if (close_reason_) return *close_reason_;
  close_reason_ = reason;
  state_ = evicted ? ConnectionState::kEvicted : ConnectionState::kBroken;
  changed_.notify_all();
  return reason;
}

void Client::reject(std::unique_lock<std::mutex>& lock, const std::string& violation) {
  disconnect(
      lock, ConnectionState::kViolated,
      {ErrorCode::kData, fmt::format("the server violated the protocol: it sent {}; contact its operator", violation)});
}

void Client::disconnect(std::unique_lock<std::mutex>& lock, ConnectionState state, const Error& reason) {
  close_reason_ = reason;
  state_ = state;
  lock.unlock();
  hang_up(reason);
  changed_.notify_all();
}

void Client::on_frame(ServerFrame frame) {
  std::unique_lock lock(mutex_);
  if (close_reason_ || frame.has_heartbeat()) return;
  // An Abort with exit code 0 tells a site, in any state, that the run has ended. The site confirms by hanging up.
  if (is_site() && frame.has_abort() && frame.abort() == 0)
    return disconnect(lock, ConnectionState::kEnded, RunEnded());
  if (const char* const violation = apply(frame)) return reject(lock, violation);
  const int64_t answer = answer_;
  lock.unlock();
  changed_.notify_all();
  if (frame.has_query()) post(make_frame(&ClientFrame::set_iteration, answer));
}

const char* Client::apply(const wire::Decision& decision) {
  constexpr size_t kMaxDecisions = 256;            // far more than can be pending or repeated
  constexpr int64_t kMaxDistance = 10 * kMaxLead;  // iterations from this rank's answer; see Coordinator::advance()
  const int64_t iteration = decision.iteration();
  const std::optional<std::set<int>> rejoined = client_ranks(decision.rejoined(), size_);
  const bool was_expected = std::exchange(awaiting_decision_, false);
  const bool is_in_range =
      is_between(iteration, decided_ + 1, kMaxIteration) && is_between(decision.request(), 0, UINT8_MAX);
  if (!was_expected || !is_in_range || !rejoined) return "an invalid decision";
  // A decision without a preceding query is the one that readmits this site. It must agree with the Start frame, which
  // has already counted the rejoining ranks as connected.
  const bool was_queried = answer_ >= 0;
  if (!was_queried) {
    if (iteration != slowest_ || !rejoined->contains(rank_) ||
        std::ranges::any_of(*rejoined, [&](int rank) { return away_.contains(rank); }))
      return "a decision that contradicts its start";
  } else if (is_site()) {
    if (!is_between(iteration - answer_, 0, kMaxDistance)) return "a decision for an iteration that is out of range";
    if (!std::ranges::includes(away_, *rejoined)) return "a decision to readmit a rank that has not left";
  }
  for (const int rank : *rejoined) away_.erase(rank);
  decided_ = iteration;
  wire::Decision& stored = decisions_[iteration];  // Copy only the known fields, because unknown ones may be large.
  stored.set_request(decision.request());
  stored.mutable_rejoined()->Add(rejoined->begin(), rejoined->end());
  if (decisions_.size() > kMaxDecisions) decisions_.erase(decisions_.begin());
  return nullptr;
}

const char* Client::apply(const wire::Failure& failure) {
  const std::optional<std::set<int>> absent = client_ranks(failure.absent(), size_);
  if (!absent || absent->contains(rank_) || failures_ == INT32_MAX) return "an invalid list of failed ranks";
  // A failure must add a rank to those that are away, and cannot follow the final barrier.
  const bool adds_rank = *absent != away_ && std::ranges::includes(*absent, away_);
  if (is_site() && (all_ready_ || !adds_rank)) return "a failure that contradicts its earlier frames";
  away_ = failed_ = *absent;
  ++failures_;
  // Keep only the links of the generation in use. The others held early data for one that this failure has superseded.
  std::erase_if(links_, [&](const auto& link) { return link.first.first != generation_; });
  // A failed rank no longer rejoins, even if an earlier decision says so.
  for (auto& [iteration, decision] : decisions_) {
    auto& ranks = *decision.mutable_rejoined();
    ranks.erase(std::remove_if(ranks.begin(), ranks.end(), [&](int r) { return failed_.contains(r); }), ranks.end());
  }
  return nullptr;
}

const char* Client::apply(const wire::Start& start) {
  if (!is_between(start.size(), 1, kMaxRanks) || !is_between(start.rank(), is_root_ ? 0 : 1, start.size() - 1))
    return "an invalid rank";
  const std::optional<std::set<int>> absent = client_ranks(start.absent(), start.size());
  const int max_generation = start.iteration() < 0 ? 0 : INT32_MAX / 2;  // Iteration -1 is the start of the run.
  const bool is_in_range =
      is_between(start.iteration(), -1, kMaxIteration) && is_between(start.generation(), 0, max_generation);
  if (!is_in_range || !absent || absent->contains(start.rank())) return "an invalid start";
  rank_ = start.rank();
  size_ = start.size();
  failures_ = generation_ = start.generation();
  furthest_ = iteration_ = start.iteration();
  slowest_ = std::max(slowest_, iteration_);
  rejoining_ = iteration_ >= 0;
  awaiting_decision_ = rejoining_;  // The decision that readmits this site follows.
  absent_ = failed_ = away_ = *absent;
  return nullptr;
}

Client::Link* Client::find_link(const auto& route) {
  const bool is_current = route.generation() == generation_ || route.generation() == failures_;
  return is_current && is_between(route.peer(), 0, size_ - 1) ? &links_[{route.generation(), route.peer()}] : nullptr;
}

const char* Client::apply(wire::Data& data) {
  Link* const link = find_link(data);
  const int64_t cost = window_cost(data);
  if (!link || cost == 0) return "malformed data";
  int64_t buffered_bytes = cost;  // A site also limits the total over all senders.
  if (is_site())
    for (const auto& [key, other] : links_) buffered_bytes += other.buffered;
  const bool is_window_full = link->buffered + link->consumed >= window_bytes(size_);
  if (is_window_full || buffered_bytes > kMaxInboxBytes) return "more data than this process has asked for";
  link->buffered += cost;
  for (std::string& chunk : *data.mutable_chunks()) link->inbox.push_back(std::move(chunk));
  return nullptr;
}

const char* Client::apply(const wire::Credit& credit) {
  Link* const link = find_link(credit);
  if (!link || link->sent < window_bytes(size_) / 2) return "credit for data that it has not received";
  link->sent -= window_bytes(size_) / 2;
  return nullptr;
}

bool Client::is_in_order(const ServerFrame& frame) const {
  const bool awaits_accept = !payload_ && !is_root_;
  if (awaits_accept) return frame.has_accept();
  if (frame.has_accept()) return false;
  const bool precedes_run = frame.has_start() || frame.has_backoff();
  return precedes_run == (size_ == 0);
}

const char* Client::apply(ServerFrame& frame) {
  // Data may have been overtaken by the Failure frame that ends its generation.
  const bool is_obsolete =
      frame.has_data() && is_between(frame.data().generation(), 0, failures_ - 1) && !find_link(frame.data());
  if (is_obsolete) return nullptr;
  if (!is_in_order(frame)) return "a frame that is malformed or out of order";
  switch (frame.kind_case()) {
    case ServerFrame::kAccept:
      payload_ = frame.accept();
      return nullptr;
    case ServerFrame::kBackoff:
      return std::exchange(backing_off_, true) || frame.backoff() < 1 ? "an invalid backoff" : nullptr;
    case ServerFrame::kStart:
      return apply(frame.start());
    case ServerFrame::kData:
      return apply(*frame.mutable_data());
    case ServerFrame::kCredit:
      return apply(frame.credit());
    case ServerFrame::kFailure:
      return apply(frame.failure());
    case ServerFrame::kProgress:  // The slowest rank's iteration cannot exceed this rank's.
      if (!is_between(frame.progress(), 0, furthest_) || (awaiting_decision_ && answer_ < 0))
        return "an invalid iteration";
      slowest_ = frame.progress();
      return nullptr;
    case ServerFrame::kQuery:
      if (std::exchange(awaiting_decision_, true) || iteration_ < 0) return "a query out of order";
      answer_ = iteration_;
      return nullptr;
    case ServerFrame::kDecision:
      return apply(frame.decision());
    case ServerFrame::kAllReady:
      all_ready_ = true;
      return nullptr;
    case ServerFrame::kDone:
      done_ = true;
      return nullptr;
    case ServerFrame::kAbort:
      if (!is_site()) std::_Exit(frame.abort());
      state_ = ConnectionState::kBroken;  // the site waits for the server to restart
      return nullptr;
    default:
      return "a malformed frame";
  }
}

}  // namespace agon
