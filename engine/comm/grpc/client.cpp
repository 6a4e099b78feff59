#include "engine/comm/grpc/client.h"

#include <cstdio>
#include <cstdlib>

namespace agon {

void Client::wait(std::unique_lock<std::mutex>& lock, const auto& ready) {
  while (!ready()) {
    if (has_failure()) throw_failure();
    changed_.wait(lock);
  }
}

// Serves whichever rank is ready, so that no rank's credit depends on a third one.
void Client::exchange(std::span<const Outgoing> out, std::span<const Incoming> in) {
  if (rejoining_) return;
  Chunks sends, receives;
  const auto add = [](auto& chunks, const void* data, size_t bytes) {
    char* const first = static_cast<char*>(const_cast<void*>(data));
    for_each_chunk(bytes, [&](size_t offset, size_t size) { chunks.emplace_back(first + offset, size); });
  };
  for (const Outgoing& message : out) add(sends[message.to], message.data, message.bytes);
  for (const Incoming& message : in) add(receives[message.from], message.data, message.bytes);
  const auto has_credit = [&](const auto& to) { return links_[{generation_, to.first}].sent < window_bytes(size_); };
  const auto has_data = [&](const auto& from) { return !links_[{generation_, from.first}].inbox.empty(); };
  while (!sends.empty() || !receives.empty()) {
    Chunks::iterator to, from;
    std::unique_lock lock(mutex_);
    wait(lock, [&] {
      return (to = std::ranges::find_if(sends, has_credit)) != sends.end() ||
             (from = std::ranges::find_if(receives, has_data)) != receives.end();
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
  int64_t cost = 0;
  for (; !chunks.empty() && cost < kChunkBytes; chunks.pop_front()) {
    data.add_chunks()->append(chunks.front().data(), chunks.front().size());
    cost += std::ssize(chunks.front()) + kChunkOverhead;
  }
  std::unique_lock lock(mutex_);
  links_[{generation_, to}].sent += cost;
  lock.unlock();
  send_frame(std::move(frame));
}

void Client::receive_chunk(int from, Chunks::mapped_type& chunks) {
  std::unique_lock lock(mutex_);
  Link& link = links_[{generation_, from}];
  const std::string chunk = std::move(link.inbox.front());
  link.inbox.pop_front();
  if (chunk.size() != chunks.front().size()) {
    // The coordinator finds the same mismatch and removes the sender, so no site has to accuse another.
    if (has_sites_ && from != 0) wait(lock, [] { return false; });
    fail(ErrorCode::kUsage,
         "rank {} expected {} bytes from rank {}, got {}; check that all processes use the same settings and data",
         rank_, chunks.front().size(), from, chunk.size());
  }
  link.buffered -= std::ssize(chunk) + kChunkOverhead;
  link.consumed += std::ssize(chunk) + kChunkOverhead;
  const bool acknowledges = link.consumed >= window_bytes(size_) / 2;
  if (acknowledges) link.consumed -= window_bytes(size_) / 2;
  lock.unlock();
  chunk.copy(chunks.front().data(), chunk.size());
  chunks.pop_front();
  if (!acknowledges) return;
  ClientFrame frame;
  frame.mutable_credit()->set_peer(from);
  frame.mutable_credit()->set_generation(generation_);
  send_frame(std::move(frame));
}

uint8_t Client::sync_control(int64_t iteration, uint8_t request) {
  rejoined_.clear();
  std::unique_lock lock(mutex_);
  iteration_ = iteration;  // a query may follow the first progress immediately
  rejoining_ = false;
  lock.unlock();
  if (request > pending_request_) send_frame(make_frame(&ClientFrame::set_request, pending_request_ = request));
  if (iteration < reported_progress_ || iteration >= reported_progress_ + kMaxLead / 2)
    send_frame(make_frame(&ClientFrame::set_progress, reported_progress_ = iteration));
  lock.lock();
  wait(lock, [&] { return !awaiting_decision_ && iteration <= slowest_ + kMaxLead; });
  if (has_failure()) throw_failure();
  iteration_ = iteration + 1;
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
  send_frame(make_frame(&ClientFrame::set_ready, generation_));
  std::unique_lock lock(mutex_);
  wait(lock, [&] { return all_ready_; });
}

void Client::reconfigure() {
  const std::lock_guard lock(mutex_);
  generation_ = failures_;
  absent_ = failed_;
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
  if (state_ == ConnectionState::kEvicted) throw Evicted(close_reason_->code(), close_reason_->what());
  if (state_ == ConnectionState::kBroken)
    throw RootFailure(ErrorCode::kRun, "lost the connection to the server (rank 0); restart the run with --resume");
  throw ProcessFailure();
}

void Client::abort(int exit_code) {
  std::fflush(nullptr);
  if (!is_site() && state_ == ConnectionState::kConnected) {
    send_frame(make_frame(&ClientFrame::set_abort, exit_code));
    std::unique_lock lock(mutex_);  // the coordinator's abort normally terminates this process first
    changed_.wait_for(lock, std::chrono::seconds(3), [&] { return state_ != ConnectionState::kConnected; });
  }
  std::_Exit(exit_code);
}

std::string Client::wait_for_response() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return payload_ || close_reason_; });
  if (!payload_) throw *close_reason_;
  return *payload_;
}

int64_t Client::wait_for_start() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return size_ > 0 || close_reason_; });
  if (size_ == 0) throw *close_reason_;
  return iteration_;
}

void Client::wait_for_root() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return done_ || state_ != ConnectionState::kConnected; });
  if (state_ == ConnectionState::kBroken && !done_) throw_failure();  // eviction after the final barrier is harmless
}

Error Client::on_close(const Error& reason, bool evicted) {
  const std::lock_guard lock(mutex_);
  if (close_reason_) return *close_reason_;
  close_reason_ = reason;
  state_ = evicted ? ConnectionState::kEvicted : ConnectionState::kBroken;
  changed_.notify_all();
  return reason;
}

void Client::on_frame(ServerFrame frame) {
  std::unique_lock lock(mutex_);
  if (close_reason_ || frame.has_heartbeat()) return;
  const char* const violation = apply(frame);
  const int64_t iteration = iteration_;
  lock.unlock();
  changed_.notify_all();
  if (violation)
    on_close({ErrorCode::kData,
              fmt::format("the server violated the protocol: it sent {}; contact its operator", violation)},
             /*evicted=*/true);
  else if (frame.has_query())
    send_frame(make_frame(&ClientFrame::set_iteration, iteration));
}

const char* Client::apply(ServerFrame& frame) {
  constexpr size_t kMaxDecisions = 256;  // far more than can be pending or repeated
  const auto are_clients = [](const auto& ranks, int size) {
    return ranks.size() < size && std::ranges::all_of(ranks, [&](int rank) { return is_between(rank, 1, size - 1); });
  };
  const auto find_link = [&](const auto& route) {
    const bool is_current = route.generation() == generation_ || route.generation() == failures_;
    return is_current && is_between(route.peer(), 0, size_ - 1) ? &links_[{route.generation(), route.peer()}] : nullptr;
  };
  // Data may have been overtaken by the Failure frame that ends its generation.
  if (frame.has_data() && is_between(frame.data().generation(), 0, failures_ - 1) && !find_link(frame.data()))
    return nullptr;
  if (frame.has_accept() != (!payload_ && !is_root_) || (!frame.has_accept() && frame.has_start() != (size_ == 0)))
    return "a frame that is malformed or out of order";
  switch (frame.kind_case()) {
    case ServerFrame::kAccept:
      payload_ = frame.accept();
      return nullptr;
    case ServerFrame::kStart: {
      const wire::Start& start = frame.start();
      if (!is_between(start.size(), 1, kMaxRanks) || !is_between(start.rank(), is_root_ ? 0 : 1, start.size() - 1))
        return "an invalid rank";
      if (!is_between(start.iteration(), -1, kMaxIteration) || !is_between(start.generation(), 0, INT32_MAX / 2) ||
          !are_clients(start.absent(), start.size()) || std::ranges::count(start.absent(), start.rank()) > 0)
        return "an invalid start";
      rank_ = start.rank();
      size_ = start.size();
      failures_ = generation_ = start.generation();
      iteration_ = start.iteration();
      slowest_ = std::max(slowest_, iteration_);
      awaiting_decision_ = rejoining_ = iteration_ >= 0;
      absent_ = failed_ = {start.absent().begin(), start.absent().end()};
      return nullptr;
    }
    case ServerFrame::kData: {
      Link* const link = find_link(frame.data());
      const int64_t cost = window_cost(frame.data());
      if (!link || cost == 0) return "malformed data";
      int64_t total = cost;
      if (is_site())
        for (const auto& [key, other] : links_) total += other.buffered;
      if (link->buffered + link->consumed >= window_bytes(size_) || total > kMaxInboxBytes)
        return "more data than this process has asked for";
      link->buffered += cost;
      for (std::string& chunk : *frame.mutable_data()->mutable_chunks()) link->inbox.push_back(std::move(chunk));
      return nullptr;
    }
    case ServerFrame::kCredit: {
      Link* const link = find_link(frame.credit());
      if (!link || link->sent < window_bytes(size_) / 2) return "credit for data that it has not received";
      link->sent -= window_bytes(size_) / 2;
      return nullptr;
    }
    case ServerFrame::kFailure: {
      const auto& absent = frame.failure().absent();
      if (!are_clients(absent, size_) || std::ranges::count(absent, rank_) > 0 || failures_ == INT32_MAX)
        return "an invalid list of failed ranks";
      failed_ = {absent.begin(), absent.end()};
      ++failures_;
      std::erase_if(links_, [&](const auto& link) { return link.first.first != generation_; });
      for (auto& [iteration, decision] : decisions_) {
        auto& ranks = *decision.mutable_rejoined();
        ranks.erase(std::remove_if(ranks.begin(), ranks.end(), [&](int r) { return failed_.contains(r); }),
                    ranks.end());
      }
      return nullptr;
    }
    case ServerFrame::kProgress:
      if (!is_between(frame.progress(), 0, kMaxIteration)) return "an invalid iteration";
      slowest_ = frame.progress();
      return nullptr;
    case ServerFrame::kQuery:
      return std::exchange(awaiting_decision_, true) || iteration_ < 0 ? "a query out of order" : nullptr;
    case ServerFrame::kDecision: {
      const wire::Decision& decision = frame.decision();
      if (!std::exchange(awaiting_decision_, false) || !is_between(decision.iteration(), 0, kMaxIteration) ||
          !is_between(decision.request(), 0, UINT8_MAX) || !are_clients(decision.rejoined(), size_))
        return "an invalid decision";
      wire::Decision& stored = decisions_[decision.iteration()];  // without the unknown fields, which may be large
      stored.set_request(decision.request());
      *stored.mutable_rejoined() = decision.rejoined();
      if (decisions_.size() > kMaxDecisions) decisions_.erase(decisions_.begin());
      return nullptr;
    }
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
