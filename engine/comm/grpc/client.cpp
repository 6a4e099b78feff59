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
    if (disturbed()) give_up();
    news_.wait(lock);
  }
}

void Client::exchange(std::span<const Outgoing> out, std::span<const Incoming> in) {
  if (back_) return;
  send(out);
  for (const Incoming& message : in) {
    int64_t bytes = 0;
    take(message.from, &bytes, sizeof(bytes));
    if (bytes != static_cast<int64_t>(message.bytes))
      distrust(message.from, fmt::format("process {} expects {} bytes of process {}, which sends {}: not all processes "
                                         "do the same; do they have the same settings and data?",
                                         rank_, message.bytes, message.from, bytes));
    take(message.from, message.data, message.bytes);
  }
}

void Client::distrust(int, const std::string& message) { throw Error(ErrorCode::kUsage, message); }

/// The bytes are copied, once for all receivers: gRPC may still read them when one is lost and the caller has gone on.
void Client::send(std::span<const Outgoing> out) {
  struct Piece {
    Slices slices = Slices(1);
    size_t bytes = 0;
  };
  std::map<int, Piece> pieces;                                   // by the receiver's rank
  std::map<std::pair<const char*, size_t>, grpc::Slice> copies;  // which share their bytes
  const auto post = [&](int to, Piece& piece) {
    tell(frame_of({FrameType::kData, rank_, to, settled_}, std::move(piece.slices)), /*data=*/true);
    piece = {};
  };
  for (const Outgoing& message : out) {
    Piece& piece = pieces[message.to];
    const auto length = static_cast<int64_t>(message.bytes);
    piece.slices.emplace_back(&length, sizeof(length));
    for (size_t done = 0; done < message.bytes;) {
      const size_t part = std::min(message.bytes - done, kPiece - piece.bytes);
      const char* const from = static_cast<const char*>(message.data) + done;
      const auto [copy, is_new] = copies.try_emplace({from, part});
      if (is_new) copy->second = grpc::Slice(from, part);
      piece.slices.push_back(copy->second);
      done += part;
      if ((piece.bytes += part) == kPiece) post(message.to, piece);
    }
  }
  for (auto& [to, piece] : pieces)
    if (piece.slices.size() > 1) post(to, piece);
}

/// Copies the next bytes that come from a rank.
void Client::take(int from, void* data, size_t bytes) {
  auto* target = static_cast<char*>(data);
  while (bytes > 0) {
    grpc::Slice slice;
    {
      std::unique_lock lock(mutex_);
      std::deque<Part>& inbox = inboxes_[from];
      wait(lock, [&] {
        while (!inbox.empty() && inbox.front().settled < settled_) inbox.pop_front();
        return !inbox.empty() && inbox.front().settled == settled_;  // or sent by one who knows of a loss already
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
    target += slice.size(), bytes -= slice.size();
  }
}

uint8_t Client::sync_control(int64_t iteration, uint8_t wish) {
  confirm_returned();
  if (wish > wished_) tell(frame_of({.word = FrameType::kWish, .value = wished_ = wish}));
  if (iteration < pace_ || iteration >= pace_ + kLead / 2)
    tell(frame_of({.word = FrameType::kPace, .value = pace_ = iteration}));
  std::unique_lock lock(mutex_);
  const bool owes = begun_ < 0 && held_;  // the question came before there was an answer
  begun_ = iteration, back_ = false;      // hear() answers the next one, which may come at once
  if (owes) {
    lock.unlock();
    tell(frame_of({.word = FrameType::kAt, .value = iteration}));
    lock.lock();
  }
  wait(lock, [&] { return !held_ && iteration <= slowest_ + kLead; });
  if (disturbed()) give_up();
  begun_ = iteration + 1;
  const auto granted = granted_.find(iteration);
  if (granted == granted_.end()) return 0;
  wished_ = 0;
  returned_ = granted->second.returned;
  for (int rank : returned_) absent_.erase(rank), lost_.erase(rank);
  return granted->second.wish;
}

/// By now all have met those who came back with the last sync_control().
void Client::confirm_returned() {
  if (rank_ == 0 && !returned_.empty()) tell(frame_of({FrameType::kMet}));
  returned_.clear();
}

void Client::finish() {
  confirm_returned();
  tell(frame_of({.word = FrameType::kReady, .value = settled_}));
  std::unique_lock lock(mutex_);
  wait(lock, [&] { return all_ready_; });
}

void Client::reconfigure() {
  const std::lock_guard lock(mutex_);
  settled_ = losses_;
  absent_ = lost_;
}

bool Client::is_logging_rank() const {
  if (bond_ == ConnectionState::kHolds) return rank_ == 0;
  const std::lock_guard lock(mutex_);
  int first = 1;  // of those that are left without the first
  while (lost_.contains(first)) ++first;
  return rank_ == first;
}

void Client::check(bool suspicion) {
  if (disturbed()) give_up();
  if (!suspicion) return;
  std::unique_lock lock(mutex_);
  news_.wait_for(lock, 3 * deadline_.load(), [&] { return disturbed(); });
  if (disturbed()) give_up();
}

void Client::give_up() const {
  if (bond_ == ConnectionState::kRefused) throw Evicted(fault_, reason_);
  if (bond_ == ConnectionState::kBroken) throw RootFailure(ErrorCode::kRun, "the server is lost; go on with --resume");
  throw ProcessFailure();
}

void Client::abort(int exit_code) {
  std::fflush(nullptr);
  if (bond_ == ConnectionState::kHolds) {
    tell(frame_of({.word = FrameType::kAbandon, .value = exit_code}));
    std::unique_lock lock(mutex_);  // the hub's answer ends this process, too
    news_.wait_for(lock, std::chrono::seconds(3), [&] { return bond_ != ConnectionState::kHolds; });
  }
  std::_Exit(exit_code);
}

std::string Client::wait_for_answer() {
  std::unique_lock lock(mutex_);
  news_.wait(lock, [&] { return answer_ || bond_ != ConnectionState::kHolds; });
  if (!answer_) throw Error(fault_, reason_);
  return *answer_;
}

int64_t Client::wait_for_others() {
  std::unique_lock lock(mutex_);
  news_.wait(lock, [&] { return size_ > 0 || bond_ != ConnectionState::kHolds; });
  if (size_ == 0) throw Error(ErrorCode::kRun, reason_);
  return begun_;
}

void Client::wait_for_done() {
  std::unique_lock lock(mutex_);
  news_.wait(lock, [&] { return done_ || bond_ != ConnectionState::kHolds; });
  if (bond_ == ConnectionState::kBroken && !done_) give_up();  // whom the others leave behind now has done its part
}

void Client::end(const grpc::Status& why) {
  const std::lock_guard lock(mutex_);
  const bool stood_still = stood_still_ || Time::now() - beaten_.load() > deadline_.load();
  using grpc::StatusCode;
  const std::set<StatusCode> words_of_the_hub = {StatusCode::PERMISSION_DENIED, StatusCode::FAILED_PRECONDITION,
                                                 StatusCode::DEADLINE_EXCEEDED, StatusCode::ABORTED};
  const int fault = std::atoi(why.error_details().c_str());
  if (stood_still && fault == 0)
    reason_ = "this process stood still, and the others went on without it";
  else if (words_of_the_hub.contains(why.error_code()))
    reason_ = why.error_message();
  else
    reason_ = fmt::format("the connection to the server is lost ({})", why.error_message());
  if (stood_still || why.error_code() == StatusCode::ABORTED || !words_of_the_hub.contains(why.error_code()))
    fault_ = ErrorCode::kRun;  // it may come again
  if (fault != 0) fault_ = static_cast<ErrorCode>(fault);
  bond_ = stood_still || why.error_code() == grpc::StatusCode::ABORTED ? ConnectionState::kRefused
                                                                       : ConnectionState::kBroken;
  news_.notify_all();
}

void Client::hear(grpc::ByteBuffer frame) {
  Header header;
  Slices slices;
  if (!open_frame(frame, header, slices)) return;
  heard_ = Time::now();
  std::optional<int64_t> at;
  {
    const std::lock_guard lock(mutex_);
    switch (header.word) {
      case FrameType::kAnswer:
        answer_ = text_of(slices);
        break;
      case FrameType::kBegin:
        if (size_ > 0 || header.to < 0 || header.to >= header.from || header.from > kMaxProcesses) return;
        rank_ = header.to, size_ = header.from;
        losses_ = settled_ = header.settled, begun_ = header.value;
        slowest_ = std::max(slowest_, begun_);
        held_ = back_ = begun_ >= 0;  // kAgreed follows
        absent_ = lost_ = ranks_of(slices);
        inboxes_.resize(size_);
        break;
      case FrameType::kData:
        if (header.from < 0 || header.from >= std::ssize(inboxes_)) return;  // whatever a foreign server says
        for (grpc::Slice& slice : slices)
          if (slice.size() > 0) inboxes_[header.from].push_back({header.settled, std::move(slice)});
        break;
      case FrameType::kLost:
        lost_ = ranks_of(slices);
        ++losses_;
        next_.returned.clear();
        for (auto& [iteration, grant] : granted_)
          std::erase_if(grant.returned, [&](int r) { return lost_.contains(r); });
        break;
      case FrameType::kBack:
        next_.returned.push_back(static_cast<int>(header.value));
        break;
      case FrameType::kAllReady:
        all_ready_ = true;
        break;
      case FrameType::kWhere:
        held_ = true;
        if (begun_ >= 0) at = begun_;
        break;
      case FrameType::kAgreed:
        held_ = false;
        next_.wish = static_cast<uint8_t>(header.to);
        granted_[header.value] = std::exchange(next_, {});
        break;
      case FrameType::kDone:
        done_ = true;
        break;
      case FrameType::kPace:
        slowest_ = header.value;
        break;
      case FrameType::kAbandon:
        if (header.value == 0 || !outlives_run()) std::_Exit(static_cast<int>(header.value));
        bond_ = ConnectionState::kBroken;
        break;
      default:  // kHere
        return;
    }
    news_.notify_all();
  }
  if (at) tell(frame_of({.word = FrameType::kAt, .value = *at}));
}

}  // namespace agon
