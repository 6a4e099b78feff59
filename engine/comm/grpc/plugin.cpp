// The gRPC plugin: connects the clients and the coordinator, which rank 0 owns, through gRPC's streams.
#include <grpcpp/generic/async_generic_service.h>
#include <grpcpp/generic/generic_stub.h>
#include <grpcpp/grpcpp.h>
#include <sys/stat.h>

#include <thread>

#include "engine/comm/environment.h"
#include "engine/comm/grpc/client.h"
#include "engine/comm/grpc/coordinator.h"
#include "engine/comm/grpc/credentials.h"
#include "engine/comm/grpc/listener.h"
#include "engine/comm/grpc/stream.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr const char* kMethod = "/agon.wire.Coordinator/Run";
/// Lists the statuses with which the coordinator ends a stream, and the errors that they stand for.
constexpr std::pair<grpc::StatusCode, ErrorCode> kStatuses[] = {
    {grpc::StatusCode::PERMISSION_DENIED, ErrorCode::kUsage},
    {grpc::StatusCode::FAILED_PRECONDITION, ErrorCode::kData},
    {grpc::StatusCode::ABORTED, ErrorCode::kRun}};

/// Returns a thread that calls `tick` every kHeartbeatInterval until it is destroyed.
std::jthread start_ticking(const std::function<void()>& tick) {
  return std::jthread([tick](const std::stop_token& stop) {
    std::mutex mutex;
    std::unique_lock lock(mutex);
    std::condition_variable_any sleep;
    while (!sleep.wait_for(lock, stop, kHeartbeatInterval, [&] { return stop.stop_requested(); })) tick();
  });
}

/// Polls `ready` for at most `limit`.
void wait_until(Seconds limit, const auto& ready) {
  for (const auto begin = Time::now(); !ready() && Time::now() - begin < limit;)
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
}

/// Implements the coordinator's end of a peer's stream. The peer owns it, and it owns the peer until OnDone().
class ServerStream final : public Stream<grpc::ServerGenericBidiReactor, ClientFrame, ServerFrame> {
 public:
  ServerStream(Coordinator& coordinator, Coordinator::PeerPtr peer)
      : coordinator_(coordinator), peer_(std::move(peer)) {}
  using Stream::read;
  void close(const Error& reason) override {
    const auto status = std::ranges::find(kStatuses, reason.code(), [](const auto& pair) { return pair.second; });
    close_once([&] { Finish({status->first, reason.what()}); });
  }

 private:
  void on_frame(ClientFrame frame) override { coordinator_.on_frame(peer_, std::move(frame)); }
  void on_end() override {
    coordinator_.on_close(peer_);
    close_once([&] { Finish(grpc::Status::OK); });
  }
  void OnDone() override { Coordinator::PeerPtr().swap(peer_); }

  Coordinator& coordinator_;
  Coordinator::PeerPtr peer_;
};

/// Verifies the certificates of the open streams again whenever the CRL changes. Thread-safe.
class RevocationWatch {
 public:
  explicit RevocationWatch(Credentials files) : files_(std::move(files)) {}

  /// Watches the certificates in `pem` for as long as `peer` exists.
  void watch(const Coordinator::PeerPtr& peer, const std::string& pem) {
    const std::lock_guard lock(mutex_);
    watched_.push_back({peer, pem});
  }
  /// Returns the peers that have been revoked since the last call. An unusable CRL revokes nobody.
  std::vector<Coordinator::PeerPtr> take_revoked() {
    struct stat file {};
    stat(files_.revocations.c_str(), &file);
    const Version version{file.st_ino, file.st_size, file.st_ctim.tv_sec, file.st_ctim.tv_nsec};
    const std::lock_guard lock(mutex_);
    std::erase_if(watched_, [](const Watched& entry) { return entry.peer.expired(); });
    std::vector<Coordinator::PeerPtr> revoked;
    for (Watched& entry : watched_) {
      if (entry.version == version) continue;  // already verified against this CRL
      entry.version = version;
      if (!verify_site(entry.pem, files_).is_revoked) continue;
      if (const auto peer = entry.peer.lock()) revoked.push_back(peer);
    }
    return revoked;
  }

 private:
  using Version = std::tuple<ino_t, off_t, time_t, long>;  // of the CRL's file
  struct Watched {
    std::weak_ptr<Coordinator::Peer> peer;
    std::string pem;
    Version version = {};  // the last that it was verified with
  };
  const Credentials files_;
  std::mutex mutex_;
  std::vector<Watched> watched_;
};

/// Implements rank 0, which listens for the other ranks, and exchanges frames with the coordinator by function calls.
class RootClient final : public Client, public Relay, private grpc::CallbackGenericService {
 public:
  explicit RootClient(const Coordinator::Options& options)
      : Client(/*is_root=*/true, !options.address.launched),
        launched_(options.address.launched),
        credentials_(options.address.credentials),
        revocations_(credentials_),
        peer_(new Coordinator::Peer{.sink = std::make_shared<LocalSink>(*this)}),
        coordinator_(options, peer_) {
    start_grpc_server(options.address);
    if (acceptor_) start_listener(options.address, options.sites);

    ticker_ = start_ticking([this] { coordinator_.tick(); });
    reviewer_ = std::jthread([this](const std::stop_token& stop) {
      while (!stop.stop_requested() && coordinator_.wait_for_request(stop)) coordinator_.review_request();
    });
    if (!credentials_.revocations.empty())
      revoker_ = start_ticking([this] {
        for (const Coordinator::PeerPtr& peer : revocations_.take_revoked()) coordinator_.revoke(peer);
      });
  }
  ~RootClient() override {
    try {
      shut_down(Seconds::zero());  // Sites reconnect, whatever they have missed.
    } catch (...) {  // The run has ended anyway, but gRPC's destructor would wait for the open streams forever.
      if (server_) server_->Shutdown(std::chrono::system_clock::now());
    }
  }

  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    std::vector<Message> messages;
    for (const Outgoing& message : out) messages.push_back({0, message.to, message.bytes});
    for (const Incoming& message : in) messages.push_back({message.from, 0, message.bytes});
    coordinator_.expect(messages, reconfigurations());
    Client::exchange(out, in);
  }
  void expect(std::span<const Message> all) override {
    std::vector<Message> messages(all.begin(), all.end());
    std::erase_if(messages, [](const Message& message) { return message.from == 0 || message.to == 0; });
    coordinator_.expect(messages, reconfigurations());
  }
  uint8_t sync_control(int64_t iteration, uint8_t request) override {
    if (!rejoined_ranks().empty()) coordinator_.confirm_rejoined(rejoined_ranks(), reconfigurations());
    return Client::sync_control(iteration, request);
  }
  void final_barrier() override {
    if (!rejoined_ranks().empty()) coordinator_.confirm_rejoined(rejoined_ranks(), reconfigurations());
    Client::final_barrier();
  }
  void enable_fault_tolerance(double timeout) override {
    Client::enable_fault_tolerance(timeout);
    coordinator_.enable_fault_tolerance(Seconds(timeout));
    check_failures(/*wait=*/false);  // only rank 0 is told of earlier failures
  }
  void wait_for_root(int) override {
    coordinator_.finish();
    wait_until(2 * timeout_.load(), [&] { return coordinator_.all_disconnected(); });
    // Shuts down now, because OpenSSL cleans up at exit before static destructors run.
    shut_down(launched_ ? Seconds::zero() : kGracePeriod);
  }

  /// Closes the port and all connections. That discards unread frames, so gRPC first waits up to `grace` for each peer
  /// to end its stream and to acknowledge a ping.
  void shut_down(Seconds grace) {
    if (!server_) return;
    if (listener_) listener_->stop_accepting();
    revoker_ = {};
    reviewer_ = {};  // answers the request that is under review
    ticker_ = {};
    coordinator_.stop();
    std::exchange(server_, nullptr)
        ->Shutdown(std::chrono::system_clock::now() + std::chrono::ceil<std::chrono::milliseconds>(grace));
    listener_.reset();  // only now: it drops a peer that blocks gRPC's last write by not reading
  }

 private:
  struct LocalSink final : Sink<ServerFrame> {
    explicit LocalSink(Client& owner) : client(owner) {}
    void send(ServerFrame frame) override { client.on_frame(std::move(frame)); }
    void close(const Error& reason) override { client.on_close(reason, /*evicted=*/false); }
    Client& client;
  };
  void send_frame(ClientFrame frame) override { coordinator_.on_frame(peer_, std::move(frame)); }

  /// Creates server_ and, for sites, acceptor_. Throws Error(kUsage) if gRPC cannot start.
  void start_grpc_server(const Address& address) {
    grpc::ServerBuilder builder;
    int port = 0;
    const std::string endpoint = fmt::format("{}:{}", address.host, address.port);
    const auto credentials = server_credentials(address);
    // For ranks from a launcher, gRPC listens itself. Sites are untrusted, so a Listener accepts and limits their
    // connections, and hands them to gRPC.
    if (address.launched)
      builder.AddListeningPort(endpoint, credentials, &port);
    else
      acceptor_ = builder.experimental().AddExternalConnectionAcceptor(
          grpc::ServerBuilder::experimental_type::ExternalConnectionType::FROM_FD, credentials);
    builder.RegisterCallbackGenericService(this);
    builder.SetMaxReceiveMessageSize(kMaxFrameBytes);
    builder.AddChannelArgument(GRPC_ARG_ALLOW_REUSEPORT, 0);
    if (!acceptor_) builder.AddChannelArgument(GRPC_ARG_SERVER_HANDSHAKE_TIMEOUT_MS, 5000);
    builder.AddChannelArgument(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxFrameBytes);
    for (const auto algorithm : {GRPC_COMPRESS_DEFLATE, GRPC_COMPRESS_GZIP})  // a small frame must stay small
      builder.SetCompressionAlgorithmSupportStatus(algorithm, false);
    server_ = builder.BuildAndStart();
    if (!server_ || (!acceptor_ && port == 0)) {
      const std::string problem = probe_address(address, /*listen=*/true);
      fail(ErrorCode::kUsage, "the server cannot listen at {}: {}", endpoint,
           problem.empty() ? "check that --key matches --cert" : problem);
    }
  }

  /// Starts to accept the connections of sites, and to hand them to gRPC.
  void start_listener(const Address& address, int sites) {
    const auto hand_over = [this](int listener, int file) {
      grpc::experimental::ExternalConnectionAcceptor::NewConnectionParameters connection;
      connection.listener_fd = listener;
      connection.fd = file;
      acceptor_->HandleNewConnection(&connection);
    };
    listener_.emplace(address, sites, hand_over, [this] { return coordinator_.addresses_in_use(); });
  }

  /// Creates the stream of a new connection, and passes it to the coordinator along with any reason to refuse it.
  grpc::ServerGenericBidiReactor* CreateReactor(grpc::GenericCallbackServerContext* context) override {
    const std::string address = context->peer();
    const std::string pem = credentials_.certificate.empty() ? "" : peer_certificates(*context->auth_context());
    const PeerIdentity site = credentials_.certificate.empty() ? PeerIdentity() : verify_site(pem, credentials_);
    std::string refusal = site.refusal;
    if (context->method() != kMethod)
      refusal = fmt::format(
          "expected protocol version {}, got an earlier one; install the same agon release on the "
          "server and the site",
          kProtocolVersion);
    const bool is_loopback =
        address.starts_with("ipv4:127.") || address.starts_with("ipv6:[::1]") || address.starts_with("ipv6:%5B::1%5D");
    if (credentials_.certificate.empty() && !launched_ && !is_loopback)
      refusal = "a site on another machine than the server needs a certificate";
    const auto peer = std::make_shared<Coordinator::Peer>(Coordinator::Peer{
        .sink = {}, .address = address, .common_name = site.common_name, .fingerprint = site.fingerprint});
    const auto stream = std::make_shared<ServerStream>(coordinator_, peer);
    peer->sink = stream;
    coordinator_.on_connect(peer, refusal);
    if (refusal.empty() && !credentials_.revocations.empty()) revocations_.watch(peer, pem);
    stream->read();
    return stream.get();
  }

  const bool launched_;
  const Credentials credentials_;
  RevocationWatch revocations_;
  const Coordinator::PeerPtr peer_;
  Coordinator coordinator_;
  std::unique_ptr<grpc::experimental::ExternalConnectionAcceptor> acceptor_;  // null for launched ranks
  std::unique_ptr<grpc::Server> server_;
  std::optional<Listener> listener_;
  std::jthread ticker_, reviewer_, revoker_;
};

/// Implements every rank other than 0: a site, or a process that a launcher started.
class RemoteClient final
    : public Client,
      private Stream<grpc::ClientBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>, ServerFrame, ClientFrame> {
 public:
  RemoteClient(const Address& address, const JoinRequest& request)
      : Client(/*is_root=*/false, !address.launched), address_(address) {
    grpc::ChannelArguments arguments;
    arguments.SetMaxReceiveMessageSize(kMaxFrameBytes);
    arguments.SetInt(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kMaxFrameBytes);
    arguments.SetInt(GRPC_COMPRESSION_CHANNEL_ENABLED_ALGORITHMS_BITSET, 1 << GRPC_COMPRESS_NONE);
    const Connection connection = open_channel(address, arguments);
    server_ = connection.server;
    grpc::GenericStub(connection.channel).PrepareBidiStreamingCall(&context_.emplace(), kMethod, {}, this);

    last_received_ = last_heartbeat_ = connected_at_ = Time::now();
    AddHold();
    read();
    ClientFrame frame;
    frame.mutable_join()->set_version(wire::VERSION_CURRENT);
    frame.mutable_join()->set_name(request.name);
    frame.mutable_join()->set_metadata(request.metadata);
    frame.mutable_join()->set_participates(request.participates);
    send(std::move(frame));
    StartCall();
    ticker_ = start_ticking([this] { tick(); });
  }
  ~RemoteClient() override { leave(); }

  void wait_for_root(int) override {
    Client::wait_for_root();
    wait_until(kInitialTimeout, [&] { return backlog() == 0; });
    end_writing([&] { StartWritesDone(); });
    wait_until(kInitialTimeout, [&] { return ended_.load(); });
    leave();
  }

  /// Returns the server's answer to the join request. Throws ServerUnreachable if the connection was interrupted first.
  std::string wait_for_answer() {
    try {
      return wait_for_response();
    } catch (const Error& error) {
      if (interrupted_) throw ServerUnreachable(error.code(), error.what());
      throw;
    }
  }

 private:
  void send_frame(ClientFrame frame) override { send(std::move(frame)); }
  void on_frame(ServerFrame frame) override {
    last_received_ = Time::now();
    if (frame.has_accept() && !accepted_.exchange(true)) audit("connected", nlohmann::json::object());
    const int backoff = frame.backoff();
    Client::on_frame(std::move(frame));
    if (backoff > 0 && is_open())
      log_warning("this site has left the run repeatedly, so the server readmits it in {} s; check the network",
                  backoff);
  }
  void hang_up(const Error& reason) override { close(reason); }
  void on_end() override {
    close_once([&] { RemoveHold(); });
  }
  void close(const Error& reason) override {
    has_hung_up_ = true;
    end_with(reason, /*dismissed=*/false);
    if (context_) context_->TryCancel();
    on_end();
  }
  /// Handles the end of the call: turns gRPC's final `status` into the error that this client reports.
  void OnDone(const grpc::Status& status) override {
    const auto known = std::ranges::find(kStatuses, status.error_code(), [](const auto& pair) { return pair.first; });
    const bool dismissed = known != std::end(kStatuses);  // The coordinator has ended the call on purpose.
    const std::string text = peer_text(status.error_message());
    if (dismissed) audit(accepted_ ? "removed" : "refused", {{"reason", text}});
    const Error error = [&] {
      if (dismissed) return Error(known->second, text);
      if (status.ok()) return Error(ErrorCode::kRun, "the server has closed the connection");
      return Error(ErrorCode::kRun, "lost the connection to the server (" + text + ")");
    }();
    interrupted_ = !has_hung_up_ && (status.ok() || status.error_code() == grpc::StatusCode::UNAVAILABLE ||
                                     status.error_code() == grpc::StatusCode::CANCELLED);
    const std::string reason = end_with(error, dismissed).what();
    if (accepted_) audit("disconnected", {{"reason", reason}, {"bytes", traffic()}});
    ended_ = true;
  }
  /// Ends the connection with `error`, or with an error that blames a suspension of this process if one has exceeded
  /// the timeout. Returns the reason that is kept, which is an earlier one if the connection has already ended.
  Error end_with(const Error& error, bool dismissed) {
    if (error.code() != ErrorCode::kRun || (!overslept_ && Time::now() - last_heartbeat_.load() <= timeout_.load()))
      return on_close(error, dismissed);
    return on_close(
        {ErrorCode::kRun, "this process was suspended for longer than the timeout and was removed from the run"},
        /*evicted=*/true);
  }

  /// Sends a heartbeat, and closes the stream if the coordinator is silent for twice the timeout or does not read.
  void tick() {
    const auto now = Time::now();
    const auto before = last_heartbeat_.load();
    if (now - before > 3 * kHeartbeatInterval) last_received_ = now;  // was suspended, so frames may still be unread
    if (now - before > timeout_.load()) overslept_ = true;
    last_heartbeat_ = now;
    send(make_frame(&ClientFrame::set_heartbeat, true));
    if (now - last_received_.load() > 2 * timeout_.load() || (is_site() && backlog() > max_backlog(size())))
      close({ErrorCode::kRun, "lost the connection to the server (it does not respond)"});
    if (!accepted_ && now - connected_at_ > Seconds(address_.stall_timeout))
      close({ErrorCode::kRun,
             fmt::format("the server has not answered the join request within {} s; contact its operator",
                         address_.stall_timeout)});
  }
  /// Releases the connection now, because OpenSSL cleans up at exit before static destructors run.
  void leave() {
    ticker_ = {};
    close({ErrorCode::kRun, "this process has left"});
    wait_until(Seconds::max(), [&] { return ended_.load(); });  // gRPC ends a cancelled call without the server
    context_.reset();
  }
  void audit(const std::string& event, nlohmann::json fields) const {
    fields.update({{"peer", server_.common_name},
                   {"address", fmt::format("{}:{}", address_.host, address_.port)},
                   {"fingerprint", server_.fingerprint}});
    address_.audit(event, fields);
  }

  const Address address_;
  PeerIdentity server_;
  std::optional<grpc::ClientContext> context_;
  Time::time_point connected_at_;
  std::atomic<Time::time_point> last_received_, last_heartbeat_;
  std::atomic<bool> overslept_ = false;  // this process was suspended beyond the timeout
  std::atomic<bool> ended_ = false;      // gRPC has called OnDone()
  std::atomic<bool> accepted_ = false;
  std::atomic<bool> has_hung_up_ = false;  // this side has closed the connection
  std::atomic<bool> interrupted_ = false;  // the network or a restart of the server has closed it
  std::jthread ticker_;
};

std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                          const std::vector<std::string>& known) {
  auto root = std::make_shared<RootClient>(
      Coordinator::Options{address, sites, std::move(on_join), std::move(on_leave), late, known, report_exit_code});
  if (address.start_timeout > 0 && !root->starts_within(Seconds(address.start_timeout))) {
    root->shut_down(kGracePeriod);  // delivers the refusals
    throw SitesAbsent();
  }
  root->wait_for_start();
  return root;
}

/// Opens a connection to the server. After a burst of 30, a site opens only one every 30 s: each connection writes to
/// its logs, so a server that kept closing them could otherwise fill the site's disk.
std::shared_ptr<RemoteClient> connect_paced(const Address& address, const JoinRequest& request) {
  static std::mutex mutex;
  static RateLimit limit(30, Seconds(30));
  std::unique_lock lock(mutex);
  const Seconds delay = address.launched ? Seconds() : limit.delay(Time::now());
  lock.unlock();
  std::this_thread::sleep_for(delay);
  auto client = std::make_shared<RemoteClient>(address, request);
  lock.lock();
  limit.take(Time::now());
  return client;
}

JoinResponse join_server(const Address& address, const JoinRequest& request, const OnAccepted& on_accepted) {
  auto client = connect_paced(address, request);
  JoinResponse response{client->wait_for_answer(), nullptr};
  if (!request.participates) return response;
  if (on_accepted) on_accepted(response.payload);
  try {
    response.iteration = client->wait_for_start();
  } catch (const RunEnded&) {
    throw;
  } catch (const Error& error) {
    if (address.launched || error.code() != ErrorCode::kRun) throw;
    throw RootFailure(ErrorCode::kRun, error.what());  // the site was accepted, so it may retry
  }
  response.processes = std::move(client);
  return response;
}

const RendezvousPlugin plugin{AGON_PLUGIN_ABI, open_server, join_server, [] { return "gRPC " + grpc::Version(); }};

}  // namespace
}  // namespace agon

extern "C" const void* agon_rendezvous_plugin() {
  agon::filter_grpc_log();
  return &agon::plugin;
}
