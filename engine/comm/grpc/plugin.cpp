// Processes that meet at the first one's port: its own end of the hub, and the other processes' streams to it.
#include <grpc/support/log.h>
#include <grpcpp/create_channel.h>
#include <grpcpp/generic/generic_stub.h>
#include <grpcpp/grpcpp.h>
#include <spdlog/spdlog.h>

#include <cstdio>
#include <cstdlib>
#include <string_view>
#include <thread>

#include "engine/comm/grpc/client.h"
#include "engine/comm/grpc/coordinator.h"
#include "engine/comm/grpc/credentials.h"

namespace agon {
namespace {

class First final : public Client {
 public:
  First(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
        const std::vector<std::string>& known)
      : launched_(address.launched),
        hub_(std::make_unique<Coordinator>(address, sites, std::move(on_join), std::move(on_leave), late, known,
                                           std::make_shared<Own>(*this))) {
    beaten_ = Time::time_point::max();  // it has no pulse of its own: the hub watches itself
  }

  void watch(double deadline) override {
    Client::watch(deadline);
    hub_->watch(Seconds(deadline));
    check(/*suspicion=*/false);  // of who was lost before, only this process knows
  }
  void wait_for_root() override {
    tell(frame_of({FrameType::kDone}));
    const auto timeout = 2 * deadline_.load();  // with those who stay all the same
    for (const auto done = Time::now(); !hub_->is_alone() && Time::now() - done < timeout;)
      std::this_thread::sleep_for(std::chrono::milliseconds(2));
    hub_.reset();  // while OpenSSL is there: it tidies up at the program's end, before static objects do
  }

 private:
  struct Own final : Sink {
    explicit Own(Client& owner) : member(owner) {}
    void send(grpc::ByteBuffer frame, bool) override { member.hear(std::move(frame)); }
    void close(const grpc::Status& why) override { member.end(why); }
    Client& member;
  };
  void tell(grpc::ByteBuffer frame, bool = false) override {
    if (hub_) hub_->hear(hub_->first(), std::move(frame));
  }
  /// A single site shall not end the run of the others.
  void distrust(int rank, const std::string& message) override {
    if (!launched_) {
      spdlog::error("{}", message);
      tell(frame_of({.word = FrameType::kWrong, .value = rank}));
      check(/*suspicion=*/true);  // throws when it is lost
    }
    Client::distrust(rank, message);
  }

  const bool launched_;
  std::unique_ptr<Coordinator> hub_;
};

/// Why there is no connection, as far as it can be told from here.
std::string why_not(const Address& address) {
  const bool certified = !address.credentials.certificate.empty();
  for (const char* proxy : {"grpc_proxy", "https_proxy", "http_proxy"})
    if (const char* value = std::getenv(proxy); value && *value && certified)
      return fmt::format("does the proxy of ${} let it pass?", proxy);  // its address may hold a password
  if (const std::string trouble = trouble_at(address, /*listens=*/false); !trouble.empty()) return trouble;
  return certified ? "somebody is there; do both sides' certificates come from the same authority, are they valid "
                     "today, and is the key that of the certificate?"
                   : "somebody is there; does it expect certificates?";
}

/// Another process's end of its stream.
class ClientCommunicator final : public Stream<grpc::ClientBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>> {
 public:
  ClientCommunicator(Client& member, const std::shared_ptr<grpc::Channel>& channel) : member_(member), stub_(channel) {
    stub_.PrepareBidiStreamingCall(&context_, "/agon/run", {}, this);
    AddHold();
    read();
    StartCall();
  }
  ~ClientCommunicator() override {
    close(grpc::Status::OK);
    std::unique_lock lock(mutex_);
    news_.wait(lock, [&] { return done_; });
  }
  /// Closes when all that was sent has arrived.
  void leave() {
    while (!idle()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    end_writing([&] { StartWritesDone(); });
    std::unique_lock lock(mutex_);
    news_.wait_for(lock, std::chrono::seconds(10), [&] { return done_; });
  }
  void close(const grpc::Status&) override {
    context_.TryCancel();
    stop();
  }

 private:
  void hear(grpc::ByteBuffer frame) override { member_.hear(std::move(frame)); }
  void stop() override {
    shut([&] { RemoveHold(); });
  }
  void OnDone(const grpc::Status& status) override {
    member_.end(status);
    const std::lock_guard lock(mutex_);
    done_ = true;
    news_.notify_all();
  }

  Client& member_;
  grpc::ClientContext context_;
  grpc::GenericStub stub_;
  std::mutex mutex_;
  std::condition_variable news_;
  bool done_ = false;
};

class Other final : public Client {
 public:
  Other(const Address& address, const JoinRequest& request) : launched_(address.launched) {
    const Credentials& files = address.credentials;
    grpc::ChannelArguments arguments;
    arguments.SetMaxReceiveMessageSize(kMaxBytes);
    arguments.SetInt(GRPC_ARG_INITIAL_RECONNECT_BACKOFF_MS, 100);
    arguments.SetInt(GRPC_ARG_MAX_RECONNECT_BACKOFF_MS, 500);
    arguments.SetInt(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxBytes);
    arguments.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
    arguments.SetInt(GRPC_ARG_ENABLE_HTTP_PROXY, files.certificate.empty() ? 0 : 1);
    if (!files.certificate.empty()) arguments.SetSslTargetNameOverride(kServerName);
    const std::string place = fmt::format("{}:{}", address.host, address.port);
    const Seconds timeout = timeout_with(address);
    const auto channel = grpc::CreateCustomChannel(place, client_credentials(files), arguments);
    if (!channel->WaitForConnected(std::chrono::system_clock::now() +
                                   std::chrono::duration_cast<std::chrono::milliseconds>(timeout)))
      fail(ErrorCode::kRun, "no server of agon's answered at {} within {} s: {}", place, timeout.count(),
           why_not(address));
    client_ = std::make_unique<ClientCommunicator>(*this, channel);
    tell(frame_of({.word = FrameType::kHello, .value = request.stays},
                  protocol_tag() + '\0' + request.name + '\0' + request.metadata));
    pulse_ = std::thread([this] { pulse(); });
  }
  ~Other() override { leave(); }

  bool is_logging_rank() const override {
    return !launched_ || Client::is_logging_rank();
  }  // a site has a user of its own
  bool outlives_run() const override { return !launched_; }
  void wait_for_root() override {
    wait_for_done();
    client_->leave();
    leave();
  }
  void abort(int exit_code) override {
    if (launched_) Client::abort(exit_code);
    std::fflush(nullptr);
    std::_Exit(exit_code);  // the others go on without this site
  }

 private:
  /// A site tries again: another one may be wrong.
  void distrust(int rank, const std::string& message) override {
    if (!launched_) throw Evicted(ErrorCode::kRun, message);
    Client::distrust(rank, message);
  }
  void tell(grpc::ByteBuffer frame, bool data = false) override { client_->send(std::move(frame), data); }

  void leave() {
    {
      const std::lock_guard lock(mutex_);
      leaves_ = true;
      news_.notify_all();
    }
    if (pulse_.joinable()) pulse_.join();
    client_.reset();
  }

  /// Says that this process is there, and notices when the first one is not.
  void pulse() {
    constexpr std::chrono::milliseconds kBeat(100);
    while (true) {
      {
        std::unique_lock lock(mutex_);
        if (news_.wait_until(lock, beaten_.load() + kBeat, [&] { return leaves_; })) return;
      }
      const auto now = Time::now(), beaten = beaten_.load();
      if (now - beaten > 3 * kBeat)
        heard_ = now;  // this process stood still: what the first one said is still to be read
      if (now - beaten > deadline_.load()) stood_still_ = true;
      beaten_ = now;
      tell(frame_of({FrameType::kHere}));
      if (now - heard_.load() > 2 * deadline_.load()) client_->close(grpc::Status::CANCELLED);
    }
  }

  const bool launched_;
  std::unique_ptr<ClientCommunicator> client_;
  std::thread pulse_;
  bool leaves_ = false;
};

std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                          const std::vector<std::string>& known) {
  auto first = std::make_shared<First>(address, sites, std::move(on_join), std::move(on_leave), late, known);
  first->wait_for_others();
  return first;
}

JoinResponse join_server(const Address& address, const JoinRequest& request, const Answered& answered) {
  auto other = std::make_shared<Other>(address, request);
  JoinResponse response{other->wait_for_answer(), nullptr};
  if (!request.stays) return response;
  if (answered) answered(response.answer);
  try {
    response.iteration = other->wait_for_others();
  } catch (const Error& error) {
    if (address.launched) throw;
    throw RootFailure(ErrorCode::kRun, error.what());  // which had received this site: it may come again
  }
  response.processes = std::move(other);
  return response;
}

std::string libraries() { return "gRPC " + grpc::Version(); }

/// gRPC's own log: only of connections that never became one of agon's, which nobody else hears of. Who is refused
/// tries again, so some of them must do.
void listen_to_grpc(gpr_log_func_args* line) {
  static std::atomic<Time::time_point> quiet_until{Time::time_point::min()};
  const std::string_view said = line->message;
  if (!said.starts_with("Handshaking failed") || Time::now() < quiet_until.load()) return;
  quiet_until = Time::now() + std::chrono::seconds(10);
  spdlog::warn(
      "somebody was refused who does not talk as agon does, has no certificate of the same authority, or was cut off: "
      "{}",
      said.substr(0, said.find(" {")));
}

const RendezvousPlugin plugin{AGON_PLUGIN_ABI, open_server, join_server, libraries};

}  // namespace
}  // namespace agon

extern "C" const void* agon_rendezvous_plugin() {
  if (!std::getenv("GRPC_VERBOSITY")) {
    gpr_set_log_verbosity(GPR_LOG_SEVERITY_DEBUG);
    gpr_set_log_function(agon::listen_to_grpc);
  }
  return &agon::plugin;
}
