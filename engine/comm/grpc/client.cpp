#include "engine/comm/grpc/client.h"

#include <cstdio>
#include <cstdlib>

namespace agon {
namespace {

constexpr int kMaxProcesses = 1 << 16;

}  // namespace

template <class Ready>
void Client::wait(std::unique_lock<std::mutex>& lock, Ready ready) {
  while (!ready()) {
    if (has_failure()) throw_failure();
    changed_.wait(lock);
  }
}

void Client::exchange(std::span<const Outgoing> out, std::span<const Incoming> in) {
  if (rejoining_) return;
  send(out);
  for (const Incoming& message : in) {
    int64_t bytes = 0;
    receive(message.from, &bytes, sizeof(bytes));
    if (bytes != static_cast<int64_t>(message.bytes))
      on_protocol_error(
          message.from,
          fmt::format(
              "rank {} expected {} bytes from rank {}, got {}; check that all processes use the same settings and data",
              rank_, message.bytes, message.from, bytes));
    receive(message.from, message.data, message.bytes);
  }
}

void Client::on_protocol_error(int, const std::string& message) { throw Error(ErrorCode::kUsage, message); }

// Copies each buffer once for all its receivers: after a failure, gRPC may still read it when the caller has returned.
void Client::send(std::span<const Outgoing> out) {
  struct Chunk {
    Slices slices = Slices(1);
    size_t bytes = 0;
  };
  std::map<int, Chunk> chunks;                                   // by destination rank
  std::map<std::pair<const char*, size_t>, grpc::Slice> copies;  // reference-counted
  const auto flush = [&](int to, Chunk& chunk) {
    send_frame(make_frame({FrameType::kData, rank_, to, generation_}, std::move(chunk.slices)), /*data=*/true);
    chunk = {};
  };
  for (const Outgoing& message : out) {
    Chunk& chunk = chunks[message.to];
    const auto length = static_cast<int64_t>(message.bytes);
    chunk.slices.emplace_back(&length, sizeof(length));
    for (size_t done = 0; done < message.bytes;) {
      const size_t part = std::min(message.bytes - done, kChunkBytes - chunk.bytes);
      const char* const from = static_cast<const char*>(message.data) + done;
      const auto [copy, is_new] = copies.try_emplace({from, part});
      if (is_new) copy->second = grpc::Slice(from, part);
      chunk.slices.push_back(copy->second);
      done += part;
      if ((chunk.bytes += part) == kChunkBytes) flush(message.to, chunk);
    }
  }
  for (auto& [to, chunk] : chunks)
    if (chunk.slices.size() > 1) flush(to, chunk);
}

void Client::receive(int from, void* data, size_t bytes) {
  auto* target = static_cast<char*>(data);
  while (bytes > 0) {
    grpc::Slice slice;
    {
      std::unique_lock lock(mutex_);
      std::deque<Fragment>& inbox = inboxes_[from];
      wait(lock, [&] {
        while (!inbox.empty() && inbox.front().generation < generation_) inbox.pop_front();
        return !inbox.empty() && inbox.front().generation == generation_;  // later generations wait for reconfigure()
      });
      slice = inbox.front().bytes;
      if (slice.size() > bytes) {
        inbox.front().bytes = slice.sub(bytes, slice.size());
        slice = slice.sub(0, bytes);
      } else {
        inbox.pop_front();
      }
    }
    std::memcpy(target, slice.begin(), slice.size());
    target += slice.size();
    bytes -= slice.size();
  }
}

uint8_t Client::sync_control(int64_t iteration, uint8_t request) {
  confirm_rejoined();
  if (request > pending_request_)
    send_frame(make_frame({.type = FrameType::kControlRequest, .value = pending_request_ = request}));
  if (iteration < reported_progress_ || iteration >= reported_progress_ + kMaxLead / 2)
    send_frame(make_frame({.type = FrameType::kProgress, .value = reported_progress_ = iteration}));
  std::unique_lock lock(mutex_);
  const bool reply_pending = iteration_ < 0 && awaiting_decision_;  // the query arrived before the first iteration
  iteration_ = iteration;  // on_frame() replies to later queries, which may arrive immediately
  rejoining_ = false;
  if (reply_pending) {
    lock.unlock();
    send_frame(make_frame({.type = FrameType::kIteration, .value = iteration}));
    lock.lock();
  }
  wait(lock, [&] { return !awaiting_decision_ && iteration <= slowest_ + kMaxLead; });
  if (has_failure()) throw_failure();
  iteration_ = iteration + 1;
  const auto decision = decisions_.find(iteration);
  if (decision == decisions_.end()) return 0;
  pending_request_ = 0;
  rejoined_ = decision->second.rejoined;
  for (int rank : rejoined_) {
    absent_.erase(rank);
    failed_.erase(rank);
  }
  return decision->second.request;
}

void Client::confirm_rejoined() {
  if (rank_ == 0 && !rejoined_.empty()) send_frame(make_frame({FrameType::kRejoinConfirmed}));
  rejoined_.clear();
}

void Client::final_barrier() {
  confirm_rejoined();
  send_frame(make_frame({.type = FrameType::kReady, .value = generation_}));
  std::unique_lock lock(mutex_);
  wait(lock, [&] { return all_ready_; });
}

void Client::reconfigure() {
  const std::lock_guard lock(mutex_);
  generation_ = failures_;
  absent_ = failed_;
}

bool Client::is_logging_rank() const {
  if (state_ == ConnectionState::kConnected) return rank_ == 0;
  const std::lock_guard lock(mutex_);
  int first = 1;  // lowest surviving rank
  while (failed_.contains(first)) ++first;
  return rank_ == first;
}

void Client::check_failures(bool wait) {
  if (has_failure()) throw_failure();
  if (!wait) return;
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, 3 * timeout_.load(), [&] { return has_failure(); });
  if (has_failure()) throw_failure();
}

void Client::throw_failure() const {
  if (state_ == ConnectionState::kEvicted) throw Evicted(close_code_, close_reason_);
  if (state_ == ConnectionState::kBroken)
    throw RootFailure(ErrorCode::kRun, "lost the connection to the server (rank 0); restart the run with --resume");
  throw ProcessFailure();
}

void Client::abort(int exit_code) {
  std::fflush(nullptr);
  if (state_ == ConnectionState::kConnected) {
    send_frame(make_frame({.type = FrameType::kAbort, .value = exit_code}));
    std::unique_lock lock(mutex_);  // the coordinator's kAbort normally terminates this process first
    changed_.wait_for(lock, std::chrono::seconds(3), [&] { return state_ != ConnectionState::kConnected; });
  }
  std::_Exit(exit_code);
}

std::string Client::wait_for_response() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return payload_ || state_ != ConnectionState::kConnected; });
  if (!payload_) throw Error(close_code_, close_reason_);
  return *payload_;
}

int64_t Client::wait_for_start() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return size_ > 0 || state_ != ConnectionState::kConnected; });
  if (size_ == 0) throw Error(ErrorCode::kRun, close_reason_);
  return iteration_;
}

void Client::wait_for_done() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return done_ || state_ != ConnectionState::kConnected; });
  if (state_ == ConnectionState::kBroken && !done_) throw_failure();  // eviction after the final barrier is harmless
}

void Client::on_close(const grpc::Status& status) {
  const std::lock_guard lock(mutex_);
  const bool stalled = stalled_ || Time::now() - last_heartbeat_.load() > timeout_.load();
  using grpc::StatusCode;
  const std::set<StatusCode> coordinator_codes = {StatusCode::PERMISSION_DENIED, StatusCode::FAILED_PRECONDITION,
                                                  StatusCode::DEADLINE_EXCEEDED, StatusCode::ABORTED};
  const int code = std::atoi(status.error_details().c_str());
  if (stalled && code == 0)
    close_reason_ = "this process was suspended for longer than world.timeout and was removed from the run";
  else if (coordinator_codes.contains(status.error_code()))
    close_reason_ = status.error_message();
  else
    close_reason_ = fmt::format("lost the connection to the server ({})", status.error_message());
  if (stalled || status.error_code() == StatusCode::ABORTED || !coordinator_codes.contains(status.error_code()))
    close_code_ = ErrorCode::kRun;  // retryable
  if (code != 0) close_code_ = static_cast<ErrorCode>(code);
  state_ = stalled || status.error_code() == grpc::StatusCode::ABORTED ? ConnectionState::kEvicted
                                                                       : ConnectionState::kBroken;
  changed_.notify_all();
}

void Client::on_frame(grpc::ByteBuffer frame) {
  Header header;
  Slices slices;
  if (!parse_frame(frame, header, slices)) return;
  last_received_ = Time::now();
  std::optional<int64_t> reply;
  {
    const std::lock_guard lock(mutex_);
    switch (header.type) {
      case FrameType::kJoinResponse:
        payload_ = payload_text(slices);
        break;
      case FrameType::kStart:
        if (size_ > 0 || header.to < 0 || header.to >= header.from || header.from > kMaxProcesses) return;
        rank_ = header.to;
        size_ = header.from;
        failures_ = generation_ = header.generation;
        iteration_ = header.value;
        slowest_ = std::max(slowest_, iteration_);
        awaiting_decision_ = rejoining_ = iteration_ >= 0;  // kDecision follows
        absent_ = failed_ = payload_ranks(slices);
        inboxes_.resize(size_);
        break;
      case FrameType::kData:
        if (header.from < 0 || header.from >= std::ssize(inboxes_)) return;  // the server is untrusted
        for (grpc::Slice& slice : slices)
          if (slice.size() > 0) inboxes_[header.from].push_back({header.generation, std::move(slice)});
        break;
      case FrameType::kFailure:
        failed_ = payload_ranks(slices);
        ++failures_;
        next_.rejoined.clear();
        for (auto& [iteration, decision] : decisions_)
          std::erase_if(decision.rejoined, [&](int r) { return failed_.contains(r); });
        break;
      case FrameType::kRejoin:
        next_.rejoined.push_back(static_cast<int>(header.value));
        break;
      case FrameType::kAllReady:
        all_ready_ = true;
        break;
      case FrameType::kQueryIteration:
        awaiting_decision_ = true;
        if (iteration_ >= 0) reply = iteration_;
        break;
      case FrameType::kDecision:
        awaiting_decision_ = false;
        next_.request = static_cast<uint8_t>(header.to);
        decisions_[header.value] = std::exchange(next_, {});
        break;
      case FrameType::kDone:
        done_ = true;
        break;
      case FrameType::kProgress:
        slowest_ = header.value;
        break;
      case FrameType::kAbort:
        if (header.value == 0 || !survives_abort()) std::_Exit(static_cast<int>(header.value));
        state_ = ConnectionState::kBroken;
        break;
      default:  // kHeartbeat
        return;
    }
    changed_.notify_all();
  }
  if (reply) send_frame(make_frame({.type = FrameType::kIteration, .value = *reply}));
}

}  // namespace agon
