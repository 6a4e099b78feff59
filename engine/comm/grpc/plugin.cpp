// The gRPC plugin: the client of rank 0, which owns the coordinator, and the clients that connect to it.
#include <grpcpp/generic/generic_stub.h>
#include <grpcpp/grpcpp.h>
#include <spdlog/spdlog.h>

#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <string_view>
#include <thread>

#include "engine/comm/grpc/client.h"
#include "engine/comm/grpc/coordinator.h"
#include "engine/comm/grpc/credentials.h"

namespace agon {
namespace {

/// Implements rank 0, which exchanges frames with its in-process coordinator by function calls.
class RootClient final : public Client {
 public:
  RootClient(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
             const std::vector<std::string>& known)
      : launched_(address.launched),
        coordinator_(std::make_unique<Coordinator>(address, sites, std::move(on_join), std::move(on_leave), late, known,
                                                   std::make_shared<LocalSink>(*this))) {
    last_heartbeat_ = Time::time_point::max();  // rank 0 sends no heartbeats; the coordinator detects its stalls
  }

  void enable_fault_tolerance(double timeout) override {
    Client::enable_fault_tolerance(timeout);
    coordinator_->enable_fault_tolerance(Seconds(timeout));
    check_failures(/*wait=*/false);  // only rank 0 is told of earlier failures
  }
  void wait_for_root() override {
    send_frame(make_frame({FrameType::kDone}));
    const auto timeout = 2 * timeout_.load();  // for peers that do not disconnect
    for (const auto done = Time::now(); !coordinator_->all_disconnected() && Time::now() - done < timeout;)
      std::this_thread::sleep_for(std::chrono::milliseconds(2));
    coordinator_.reset();  // now, because OpenSSL cleans up at exit before static destructors run
  }

 private:
  struct LocalSink final : Sink {
    explicit LocalSink(Client& owner) : client(owner) {}
    void send(grpc::ByteBuffer frame, bool) override { client.on_frame(std::move(frame)); }
    void close(const grpc::Status& status) override { client.on_close(status); }
    Client& client;
  };
  void send_frame(grpc::ByteBuffer frame, bool = false) override {
    if (coordinator_) coordinator_->on_frame(coordinator_->root(), std::move(frame));
  }
  /// Evicts a faulty site instead of ending the run.
  void on_protocol_error(int rank, const std::string& message) override {
    if (!launched_) {
      spdlog::error("{}", message);
      send_frame(make_frame({.type = FrameType::kEvict, .value = rank}));
      check_failures(/*wait=*/true);  // throws once the site is evicted
    }
    Client::on_protocol_error(rank, message);
  }

  const bool launched_;
  std::unique_ptr<Coordinator> coordinator_;
};

/// Implements the client's end of the stream to the coordinator.
class ClientStream final : public Stream<grpc::ClientBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>> {
 public:
  ClientStream(Client& client, const std::shared_ptr<grpc::Channel>& channel) : client_(client), stub_(channel) {
    stub_.PrepareBidiStreamingCall(&context_, "/agon/run", {}, this);
    AddHold();
    read();
    StartCall();
  }
  ~ClientStream() override {
    close(grpc::Status::OK);
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return done_; });
  }
  /// Flushes the queued frames and closes the stream gracefully.
  void leave() {
    while (!idle()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    end_writing([&] { StartWritesDone(); });
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, std::chrono::seconds(10), [&] { return done_; });
  }
  void close(const grpc::Status&) override {
    context_.TryCancel();
    on_end();
  }

 private:
  void on_frame(grpc::ByteBuffer frame) override { client_.on_frame(std::move(frame)); }
  void on_end() override {
    close_once([&] { RemoveHold(); });
  }
  void OnDone(const grpc::Status& status) override {
    client_.on_close(status);
    const std::lock_guard lock(mutex_);
    done_ = true;
    changed_.notify_all();
  }

  Client& client_;
  grpc::ClientContext context_;
  grpc::GenericStub stub_;
  std::mutex mutex_;
  std::condition_variable changed_;
  bool done_ = false;
};

/// Implements every rank other than 0: a site, or a process that a launcher started.
class RemoteClient final : public Client {
 public:
  RemoteClient(const Address& address, const JoinRequest& request) : launched_(address.launched) {
    grpc::ChannelArguments arguments;
    arguments.SetMaxReceiveMessageSize(kMaxFrameBytes);
    arguments.SetInt(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxFrameBytes);
    stream_ = std::make_unique<ClientStream>(*this, open_channel(address, arguments).channel);
    send_frame(make_frame({.type = FrameType::kJoinRequest, .value = request.participates},
                          protocol_tag() + '\0' + request.name + '\0' + request.metadata));
    heartbeat_thread_ = std::thread([this] { heartbeat_loop(); });
  }
  ~RemoteClient() override { leave(); }

  bool is_logging_rank() const override {
    return !launched_ || Client::is_logging_rank();  // every site has its own user
  }
  bool survives_abort() const override { return !launched_; }
  void wait_for_root() override {
    wait_for_done();
    stream_->leave();
    leave();
  }
  void abort(int exit_code) override {
    if (launched_) Client::abort(exit_code);
    std::fflush(nullptr);
    std::_Exit(exit_code);  // the run continues without this site
  }

 private:
  /// Makes a site reconnect, because the fault may lie with the sender.
  void on_protocol_error(int rank, const std::string& message) override {
    if (!launched_) throw Evicted(ErrorCode::kRun, message);
    Client::on_protocol_error(rank, message);
  }
  void send_frame(grpc::ByteBuffer frame, bool data = false) override { stream_->send(std::move(frame), data); }

  void leave() {
    {
      const std::lock_guard lock(mutex_);
      leaving_ = true;
      changed_.notify_all();
    }
    if (heartbeat_thread_.joinable()) heartbeat_thread_.join();
    stream_.reset();
  }

  /// Sends heartbeats, and closes the stream if the coordinator is silent for twice the timeout.
  void heartbeat_loop() {
    constexpr std::chrono::milliseconds kHeartbeatInterval(100);
    while (true) {
      {
        std::unique_lock lock(mutex_);
        if (changed_.wait_until(lock, last_heartbeat_.load() + kHeartbeatInterval, [&] { return leaving_; })) return;
      }
      const auto now = Time::now(), last_heartbeat = last_heartbeat_.load();
      if (now - last_heartbeat > 3 * kHeartbeatInterval)
        last_received_ = now;  // this process was suspended, so incoming frames may still be unread
      if (now - last_heartbeat > timeout_.load()) stalled_ = true;
      last_heartbeat_ = now;
      send_frame(make_frame({FrameType::kHeartbeat}));
      if (now - last_received_.load() > 2 * timeout_.load()) stream_->close(grpc::Status::CANCELLED);
    }
  }

  const bool launched_;
  std::unique_ptr<ClientStream> stream_;
  std::thread heartbeat_thread_;
  bool leaving_ = false;
};

std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                          const std::vector<std::string>& known) {
  auto root = std::make_shared<RootClient>(address, sites, std::move(on_join), std::move(on_leave), late, known);
  root->wait_for_start();
  return root;
}

JoinResponse join_server(const Address& address, const JoinRequest& request, const OnAccepted& on_accepted) {
  auto client = std::make_shared<RemoteClient>(address, request);
  JoinResponse response{client->wait_for_response(), nullptr};
  if (!request.participates) return response;
  if (on_accepted) on_accepted(response.payload);
  try {
    response.iteration = client->wait_for_start();
  } catch (const Error& error) {
    if (address.launched) throw;
    throw RootFailure(ErrorCode::kRun, error.what());  // the site was accepted, so it may retry
  }
  response.processes = std::move(client);
  return response;
}

std::string libraries() { return "gRPC " + grpc::Version(); }

const RendezvousPlugin plugin{AGON_PLUGIN_ABI, open_server, join_server, libraries};

}  // namespace
}  // namespace agon

extern "C" const void* agon_rendezvous_plugin() {
  agon::filter_grpc_log();
  return &agon::plugin;
}
