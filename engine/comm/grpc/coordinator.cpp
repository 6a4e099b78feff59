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

constexpr Seconds kBeat(0.1);        // between signs of life
constexpr Seconds kIntroduction(5);  // until a visitor must have said who it is
constexpr Seconds kStart(10);        // the deadline until the run says another one

bool is_loopback(const std::string& peer) {
  return peer.starts_with("ipv4:127.") || peer.starts_with("ipv6:[::1]") || peer.starts_with("ipv6:%5B::1%5D");
}

/// The hub's end of another process's stream.
class Server final : public Stream<grpc::ServerGenericBidiReactor> {
 public:
  static Server* open(Coordinator& hub, grpc::GenericCallbackServerContext* context) {
    const std::shared_ptr<Server> server(new Server(hub));
    server->self_ = server;
    server->guest_ = std::make_shared<Coordinator::Guest>();
    server->guest_->outlet = server;
    server->guest_->place = context->peer();
    for (const grpc::string_ref& name : context->auth_context()->FindPropertyValues(GRPC_X509_CN_PROPERTY_NAME))
      server->guest_->certified.assign(name.data(), name.size());
    server->read();
    return server.get();
  }
  const std::shared_ptr<Coordinator::Guest>& guest() const { return guest_; }
  void close(const grpc::Status& why) override {
    shut([&] { Finish(why); });
  }

 private:
  explicit Server(Coordinator& hub) : hub_(hub) {}
  void hear(grpc::ByteBuffer frame) override { hub_.hear(guest_, std::move(frame)); }
  void stop() override {
    close(grpc::Status::OK);
    hub_.hear(guest_, {});
  }
  void OnDone() override {
    guest_.reset();
    self_.reset();
  }

  Coordinator& hub_;
  std::shared_ptr<Server> self_;  // until gRPC needs it no more
  std::shared_ptr<Coordinator::Guest> guest_;
};

}  // namespace

Coordinator::Coordinator(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                         const std::vector<std::string>& known, std::shared_ptr<Sink> first)
    : sites_(static_cast<size_t>(sites)),
      late_(static_cast<size_t>(late)),
      certifies_(!address.credentials.certificate.empty()),
      open_(certifies_ || address.credentials.insecure),
      launched_(address.launched),
      timeout_(timeout_with(address)),
      on_join_(std::move(on_join)),
      on_leave_(std::move(on_leave)),
      first_(std::make_shared<Guest>()),
      deadline_(kStart),
      expected_(known.begin(), known.end()) {
  first_->outlet = std::move(first);
  grpc::ServerBuilder builder;
  int port = 0;
  const std::string place = fmt::format("{}:{}", address.host, address.port);
  builder.AddListeningPort(place, server_credentials(address.credentials), &port);
  builder.RegisterCallbackGenericService(this);
  builder.SetMaxReceiveMessageSize(kMaxBytes);
  builder.AddChannelArgument(GRPC_ARG_ALLOW_REUSEPORT, 0);
  builder.AddChannelArgument(GRPC_ARG_SERVER_HANDSHAKE_TIMEOUT_MS, 5000);
  builder.AddChannelArgument(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxBytes);
  server_ = builder.BuildAndStart();
  if (!server_ || port == 0) {
    const std::string trouble = trouble_at(address, /*listens=*/true);
    fail(ErrorCode::kUsage, "the server cannot listen at {}: {}", place,
         trouble.empty() ? "do the certificate and the key belong together?" : trouble);
  }
  thread_ = std::thread([this] { work(); });
}

Coordinator::~Coordinator() {
  {
    const std::lock_guard lock(mutex_);
    ends_ = true;
    news_.notify_one();
  }
  thread_.join();
  server_->Shutdown(std::chrono::system_clock::now());
}

grpc::ServerGenericBidiReactor* Coordinator::CreateReactor(grpc::GenericCallbackServerContext* context) {
  auto* const server = Server::open(*this, context);
  hear(server->guest(), frame_of({FrameType::kHere}));  // there is somebody
  return server;
}

void Coordinator::hear(const std::shared_ptr<Guest>& guest, grpc::ByteBuffer frame) {
  guest->heard = Time::now();
  if (!frame.Valid()) guest->left = true;
  Header header;
  Slices slices;
  const int rank = guest->rank;
  const bool data = rank >= 0 && open_frame(frame, header, slices) && header.word == FrameType::kData;
  std::shared_ptr<Guest> to;
  {
    const std::lock_guard lock(mutex_);
    if (rank >= 0 && members_[rank] != guest) return;  // it is lost
    if (data && header.from == rank && header.to >= 0 && header.to < std::ssize(members_)) {
      to = members_[header.to];
    } else {
      letters_.emplace_back().from = guest;
      letters_.back().frame.Swap(&frame);
      news_.notify_one();
    }
  }
  if (!to) return;
  guest->spoke = to->fed = Time::now();
  to->outlet->send(std::move(frame), /*data=*/true);
}

bool Coordinator::is_alone() {
  const std::lock_guard lock(mutex_);
  return std::all_of(members_.begin(), members_.end(), [&](const auto& guest) { return !guest || guest == first_; });
}

void Coordinator::work() {
  auto beaten = Time::now();
  while (true) {
    std::deque<Envelope> letters;
    {
      std::unique_lock lock(mutex_);
      news_.wait_until(lock, beaten + std::chrono::duration_cast<Time::duration>(kBeat),
                       [&] { return ends_ || !letters_.empty(); });
      if (ends_) return;
      letters.swap(letters_);
    }
    if (const auto still = Time::now() - beaten; still > 3 * kBeat) {  // what the others said is still to be read
      woke_ = Time::now(), stood_still_ = still > 2 * deadline_.load();
      for (const auto& guest : members_)
        if (guest && guest->heard.load() < woke_) guest->heard = woke_;
    }
    for (const Envelope& letter : letters) read(letter);
    const auto now = Time::now();
    if (now - beaten < kBeat) continue;
    beaten = now;
    beat();
  }
}

void Coordinator::beat() {
  tell_all({FrameType::kHere});
  for (const auto& [name, guest] : waiting_) guest->outlet->send(frame_of({FrameType::kHere}));
  for (const auto& guest : std::vector(members_))
    if (guest && guest != first_ && Time::now() - guest->heard.load() > deadline_.load())
      remove_worker(guest, fmt::format("did not answer for {} s", deadline_.load().count()));
  for (const auto& [name, guest] : std::map(waiting_))
    if (!launched_ && Time::now() - guest->heard.load() > deadline_.load()) drop(guest, "did not answer");
  if (watched_ && !done_) tell_who_is_waited_for();
  for (const auto& guest : std::vector(strangers_.begin(), strangers_.end()))
    if (Time::now() - guest->came > kIntroduction) refuse(guest, "did not say who it is in time");
  if (launched_ && members_.empty() && Time::now() - last_came_ > timeout_) {
    std::vector<std::string> names;
    for (const auto& [name, guest] : waiting_) names.push_back(name);
    first_->outlet->close({grpc::StatusCode::DEADLINE_EXCEEDED,
                           fmt::format("{} of {} other processes have come ({}), and no more within {} s",
                                       waiting_.size(), sites_, fmt::join(names, ", "), timeout_.count())});
  }
}

void Coordinator::read(const Envelope& letter) {
  const std::shared_ptr<Guest>& guest = letter.from;
  if (!letter.frame.Valid()) {
    const auto is_there = [&](const auto& other) {
      return other && other != first_ && !other->left && other->heard.load() > woke_;
    };
    if (launched_ && guest->rank >= 0 && !done_ && stood_still_ && Time::now() - woke_ < Seconds(2) &&
        std::none_of(members_.begin(), members_.end(), is_there)) {  // sites would come back
      spdlog::error("the server stood still, and the others have left it");
      abort(static_cast<int>(ErrorCode::kRun));
    }
    if (guest->rank >= 0) return remove_worker(guest, "has closed its connection");
    if (strangers_.erase(guest) > 0) spdlog::warn("somebody at {} left without saying who it is", guest->place);
    return forget(guest);
  }
  Header header;
  Slices slices;
  if (!open_frame(letter.frame, header, slices)) return refuse(guest, "sent what is no message of agon's");
  if (guest->rank < 0) {
    if (header.word == FrameType::kHello && guest->name.empty()) return receive(guest, header, text_of(slices));
    if (header.word != FrameType::kHere) return refuse(guest, "sent a message before it was received");
    if (guest->name.empty()) strangers_.insert(guest);
    return;
  }
  switch (header.word) {
    case FrameType::kHere:
      return;
    case FrameType::kReady:
      guest->ready = header.value;
      return settle_questions();
    case FrameType::kPace:
      guest->pace = header.value;
      return keep_pace();
    case FrameType::kWrong:
      if (guest != first_ || header.value <= 0 || header.value >= std::ssize(members_)) break;
      if (const std::shared_ptr<Guest> wrong = members_[header.value])
        remove_worker(wrong, "did not send what it should");
      return;
    case FrameType::kWish:
      if (!launched_ && guest != first_) break;
      wish_ = std::max(wish_, header.value);
      return settle_questions();
    case FrameType::kAt:
      guest->at = header.value;
      return settle_questions();
    case FrameType::kDone:
      if (guest != first_) break;
      done_ = true;
      for (const auto& late : std::vector(members_))
        if (late && !late->met) remove_worker(late, "came back when the run had ended");
      return tell_all({FrameType::kDone});
    case FrameType::kMet:
      if (guest != first_) break;
      for (const auto& back : members_)
        if (back) back->met = true;
      return;
    case FrameType::kAbandon:
      if (!launched_ && guest != first_) break;
      return abort(static_cast<int>(header.value));
    default:
      break;
  }
  refuse(guest, "sent a message that it may not send");
}

void Coordinator::drop(const std::shared_ptr<Guest>& guest, const std::string& why) {
  if (guest->rank >= 0) return remove_worker(guest, why);
  guest->outlet->close({grpc::StatusCode::ABORTED, "this process " + why});
  forget(guest);
}

/// Waits no more for the others with a guest that has left.
void Coordinator::forget(const std::shared_ptr<Guest>& guest) {
  const auto found = waiting_.find(guest->name);
  if (found == waiting_.end() || found->second != guest) return;
  waiting_.erase(found);
  if (!members_.empty()) return;  // it may come later
  if (!on_leave_ || !on_leave_(guest->name)) expected_.erase(guest->name);
}

/// A process that gives signs of life is not lost, however long it computes. But if the others have answered the first
/// one long ago, people should know who has not, and is not waiting itself for what others send slowly.
void Coordinator::tell_who_is_waited_for() {
  constexpr Seconds kLong(30);
  const auto asked = first_->spoke.load(), long_ago = Time::now() - std::chrono::duration_cast<Time::duration>(kLong);
  bool answered = false;
  for (const auto& guest : members_)
    if (guest && guest != first_ && guest->spoke.load() > asked) answered = true;
  for (const auto& guest : members_) {
    if (!guest || guest == first_ || guest->spoke.load() > asked) continue;
    if (!answered || asked > long_ago || guest->fed.load() > long_ago || guest->missed == asked) continue;
    guest->missed = asked;
    spdlog::warn("waiting for \"{}\", which is there, but has sent nothing for {:.0f} s{}", guest->name,
                 Seconds(Time::now() - guest->spoke.load()).count(),
                 launched_ ? "" : "; to go on without it, stop this server and start it with --resume --late 1");
  }
}

void Coordinator::receive(const std::shared_ptr<Guest>& guest, const Header& header, const std::string& text) {
  strangers_.erase(guest);
  const size_t abi = text.find('\0'), name = text.find('\0', abi + 1);
  if (abi == std::string::npos || name == std::string::npos) return refuse(guest, "did not say its name");
  const JoinRequest request{text.substr(abi + 1, name - abi - 1), text.substr(name + 1), header.value != 0,
                            !members_.empty()};
  const auto is_logging_rank = [](char c) {
    return c == '\0' || (static_cast<unsigned char>(c) >= ' ' && c != '\x7f');
  };
  if (!std::all_of(text.begin(), text.begin() + static_cast<std::ptrdiff_t>(name), is_logging_rank))
    return refuse(guest, "did not say its name in plain text");
  guest->name = request.name;
  if (const std::string tag = text.substr(0, abi); tag != protocol_tag())
    return refuse(guest,
                  fmt::format("uses {} (the server expects {}; install the same agon release on both machines)",
                              tag.starts_with(kProtocolTagPrefix) ? tag : "the unversioned protocol of agon " + tag,
                              protocol_tag()));
  if (!open_ && !is_loopback(guest->place)) return refuse(guest, "came from another machine without a certificate");
  if (request.name.empty()) return refuse(guest, "did not say its name");
  if (certifies_ && guest->certified.empty())
    return refuse(guest, "has a certificate without a common name (CN), which must be the site's");
  if (!guest->certified.empty() && guest->certified != request.name)
    return refuse(guest, fmt::format("says that it is \"{}\", but its certificate is that of \"{}\"", request.name,
                                     guest->certified));
  if (request.stays) {
    const auto known = ranks_.find(request.name);
    if (all_ready_ || done_ || (!members_.empty() && known == ranks_.end()))
      return refuse(guest, fmt::format("came as \"{}\" after the run had {}", request.name,
                                       all_ready_ || done_ ? "ended" : "begun"));
    const std::shared_ptr<Guest> other = waiting_.contains(request.name) ? waiting_[request.name]
                                         : known != ranks_.end()         ? members_[known->second]
                                                                         : nullptr;
    // Perhaps it is itself, and its old connection not known to be cut. Its certificate proves that; others try again.
    if (other && (guest->certified.empty() || Time::now() - other->heard.load() < deadline_.load() / 2))
      return refuse(guest, fmt::format("came as \"{}\", who is here already", request.name), ErrorCode::kRun);
    if (other) {
      other->outlet->close({grpc::StatusCode::ABORTED, "another process has taken the place of this one",
                            std::to_string(static_cast<int>(ErrorCode::kUsage))});
      drop(other, "has come anew");
    }
  }
  const bool takes_part = request.stays || late_ > 0;
  if (members_.empty() && takes_part && expected_.size() == sites_ && !expected_.contains(request.name))
    return refuse(guest, fmt::format("came as \"{}\", but {} others are expected", request.name, sites_));
  std::string answer;
  try {
    answer = on_join_(request);
  } catch (const Error& error) {
    guest->outlet->close({grpc::StatusCode::FAILED_PRECONDITION, error.what(), std::to_string(error.exit_code())});
    return spdlog::warn("\"{}\" was refused: {}", request.name, error.what());
  }
  guest->outlet->send(frame_of({FrameType::kAnswer}, answer));
  if (request.stays) waiting_[request.name] = guest;
  last_came_ = Time::now();
  if (!members_.empty()) return settle_questions();
  if (takes_part) expected_.insert(request.name);
  if (expected_.size() == sites_ && waiting_.size() + late_ >= sites_) begin();
}

void Coordinator::refuse(const std::shared_ptr<Guest>& guest, const std::string& why, ErrorCode fault) {
  if (guest->rank >= 0) return remove_worker(guest, why);
  strangers_.erase(guest);
  spdlog::warn("somebody at {} {}, and was refused", guest->place, why);
  guest->outlet->close({grpc::StatusCode::PERMISSION_DENIED, "the server refused this process, because it " + why,
                        std::to_string(static_cast<int>(fault))});
}

void Coordinator::begin() {
  const std::lock_guard lock(mutex_);  // no data are passed on before everybody has heard this
  members_ = {first_};
  for (const std::string& name : expected_) {
    ranks_[name] = static_cast<int>(members_.size());
    members_.push_back(waiting_[name]);
  }
  waiting_.clear();
  for (int rank = 0; rank < std::ssize(members_); ++rank) {
    const std::shared_ptr<Guest>& guest = members_[rank];
    if (!guest) continue;
    guest->rank = rank, guest->heard = Time::now();
    guest->outlet->send(frame_of(
        {.word = FrameType::kBegin, .from = static_cast<int>(members_.size()), .to = rank, .value = -1}, absent()));
  }
}

void Coordinator::remove_worker(const std::shared_ptr<Guest>& guest, const std::string& why) {
  if (members_[guest->rank] != guest) return;
  {
    const std::lock_guard lock(mutex_);
    const auto drop = [&](std::shared_ptr<Guest>& gone, const std::string& reason) {
      gone->outlet->close(
          {grpc::StatusCode::ABORTED, "this process " + reason + ", and the others went on without it"});
      gone.reset();
    };
    drop(members_[guest->rank], why);
    // Not all of the others know yet that these are back: they may come again.
    for (auto& other : members_)
      if (other && !other->met) drop(other, "came back when another one was lost");
  }
  if (all_ready_ || done_) return;
  if (!watched_) {
    spdlog::error("\"{}\" {} before the run had begun", guest->name, why);
    if (launched_) abort(static_cast<int>(ErrorCode::kRun));
    return first_->outlet->send(frame_of({FrameType::kLost}, absent()));  // it ends this, and all sites may come again
  }
  ++losses_;
  for (const auto& other : members_)
    if (other) other->outlet->send(frame_of({FrameType::kLost}, absent()));
  keep_pace();
  settle_questions();
}

/// Tells all how far the slowest is, for which they wait.
void Coordinator::keep_pace() {
  int64_t min = INT64_MAX;
  for (const auto& guest : members_)
    if (guest) min = std::min(min, guest->pace);
  if (min != slowest_) tell_all({.word = FrameType::kPace, .value = slowest_ = min});
}

std::vector<int32_t> Coordinator::absent() const {
  std::vector<int32_t> ranks;
  for (int rank = 0; rank < std::ssize(members_); ++rank)
    if (!members_[rank]) ranks.push_back(rank);
  return ranks;
}

/// Looks whether everybody who is left has answered.
void Coordinator::settle_questions() {
  const auto all = [&](auto holds) {
    return std::all_of(members_.begin(), members_.end(), [&](const auto& guest) { return !guest || holds(*guest); });
  };
  if (!all_ready_ && all([&](const Guest& guest) { return !guest.met || guest.ready == losses_; })) {
    all_ready_ = true;
    tell_all({FrameType::kAllReady});
  }
  if (!asks_ && (wish_ > 0 || !waiting_.empty())) {
    asks_ = true;
    for (const auto& guest : members_)
      if (guest) guest->at = -1;
    tell_all({FrameType::kWhere});
  }
  if (asks_ && all([](const Guest& guest) { return guest.at >= 0; })) {
    ++agreed_;                                                 // another iteration than the last time
    const int64_t max = first_->at + 2 * Communicator::kLead;  // nobody is further ahead, whatever a site says
    for (const auto& guest : members_)
      if (guest) agreed_ = std::max(agreed_, std::min(guest->at, max));
    for (const int rank : take_back()) tell_all({.word = FrameType::kBack, .value = rank});
    tell_all({.word = FrameType::kAgreed, .to = static_cast<int32_t>(wish_), .value = agreed_});
    asks_ = false, wish_ = 0;
  }
}

/// Those who have come back take part after the agreed iteration. Returns their ranks.
std::vector<int> Coordinator::take_back() {
  std::vector<int> ranks;
  const std::lock_guard lock(mutex_);
  for (const auto& [name, guest] : waiting_) {
    guest->rank = ranks.emplace_back(ranks_.at(name)), guest->met = false, guest->pace = agreed_;
    members_[guest->rank] = guest;
  }
  for (const auto& [name, guest] : waiting_)
    guest->outlet->send(frame_of({.word = FrameType::kBegin,
                                  .from = static_cast<int>(members_.size()),
                                  .to = guest->rank,
                                  .settled = static_cast<int32_t>(losses_),
                                  .value = agreed_},
                                 absent()));
  waiting_.clear();
  return ranks;
}

void Coordinator::tell_all(const Header& header) {
  for (const auto& guest : members_)
    if (guest) guest->outlet->send(frame_of(header));
}

/// Ends this process as soon as the others have ended. What they were only sent may be lost to them: a stream that
/// breaks drops what was not read yet.
void Coordinator::abort(int exit_code) {
  report_exit_code(exit_code);  // a launcher may be waiting for a process that is frozen
  for (const auto& guest : members_)
    if (guest && guest != first_) guest->outlet->send(frame_of({.word = FrameType::kAbandon, .value = exit_code}));
  const auto alone = [&] {
    return std::all_of(members_.begin(), members_.end(),
                       [&](const auto& guest) { return !guest || guest == first_ || guest->left; });
  };
  for (const auto begin = Time::now(); !alone() && Time::now() - begin < Seconds(1);)
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  std::_Exit(exit_code);
}

}  // namespace agon
