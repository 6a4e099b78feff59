#include "engine/comm/grpc/credentials.h"

#include <grpc/support/log.h>
#include <grpcpp/create_channel.h>
#include <netdb.h>
#include <spdlog/spdlog.h>
#include <sys/socket.h>
#include <unistd.h>

#ifdef AGON_GRPC_LOGS_WITH_ABSEIL
#include <absl/log/globals.h>
#include <absl/log/initialize.h>
#include <absl/log/log_sink_registry.h>
#endif

#include <atomic>
#include <cerrno>
#include <memory>
#include <system_error>

#include "engine/io/files.h"

namespace agon {
namespace {

std::shared_ptr<grpc::ChannelCredentials> client_credentials(const Credentials& files) {
  if (files.certificate.empty()) return grpc::InsecureChannelCredentials();
  return grpc::SslCredentials({read_text(files.authority), read_text(files.key), read_text(files.certificate)});
}

/// Returns the most likely reason why connecting to `address` failed.
std::string diagnose_connection(const Address& address) {
  const bool uses_tls = !address.credentials.certificate.empty();
  for (const char* proxy : {"grpc_proxy", "https_proxy", "http_proxy"})
    if (const char* value = std::getenv(proxy); value && *value && uses_tls)
      return fmt::format("check that the proxy in ${} allows the connection", proxy);  // its URL may contain a password
  if (const std::string problem = probe_address(address, /*listen=*/false); !problem.empty()) return problem;
  return uses_tls ? "the port is open, but the TLS handshake failed; check that both certificates are signed by the "
                    "same CA and have not expired, and that --key matches --cert"
                  : "the port is open, but the handshake failed; if the server uses TLS, pass --cert, --key and --ca";
}

/// Filters gRPC's log down to failed handshakes, which the coordinator never sees. Logs at most one every 10 seconds,
/// because rejected peers retry.
void log_failed_handshakes(std::string_view text) {
  static std::atomic<std::chrono::steady_clock::time_point> quiet_until{std::chrono::steady_clock::time_point::min()};
  if (!(text.starts_with("Handshaking failed") || text.starts_with("Handshake failed")) ||
      std::chrono::steady_clock::now() < quiet_until.load())
    return;
  quiet_until = std::chrono::steady_clock::now() + std::chrono::seconds(10);
  spdlog::warn(
      "rejected an unauthenticated peer (not an agon client, no certificate from this CA, or disconnected): "
      "{}",
      text.substr(0, text.find(" {")));
}

}  // namespace

void filter_grpc_log() {
  static std::atomic_flag filtered;
  if (std::getenv("GRPC_VERBOSITY") || filtered.test_and_set()) return;
#ifdef AGON_GRPC_LOGS_WITH_ABSEIL
  struct Sink : absl::LogSink {
    void Send(const absl::LogEntry& entry) override { log_failed_handshakes(entry.text_message()); }
  };
  absl::InitializeLog();
  absl::SetStderrThreshold(absl::LogSeverityAtLeast::kFatal);
  absl::AddLogSink(new Sink);  // never freed, since gRPC's threads outlive main()
#else
  gpr_set_log_verbosity(GPR_LOG_SEVERITY_DEBUG);
  gpr_set_log_function([](gpr_log_func_args* line) { log_failed_handshakes(line->message); });
#endif
}

Connection open_channel(const Address& address, grpc::ChannelArguments arguments) {
  const Credentials& files = address.credentials;
  arguments.SetInt(GRPC_ARG_INITIAL_RECONNECT_BACKOFF_MS, 100);
  arguments.SetInt(GRPC_ARG_MAX_RECONNECT_BACKOFF_MS, 500);
  arguments.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
  arguments.SetInt(GRPC_ARG_ENABLE_HTTP_PROXY, files.certificate.empty() ? 0 : 1);
  if (!files.certificate.empty()) arguments.SetSslTargetNameOverride("server");
  const std::string endpoint = fmt::format("{}:{}", address.host, address.port);
  const std::chrono::seconds timeout(address.launched && !is_localhost(address.host) ? 60 : 10);
  const auto channel = grpc::CreateCustomChannel(endpoint, client_credentials(files), arguments);
  if (!channel->WaitForConnected(std::chrono::system_clock::now() + timeout))
    throw ServerUnreachable(ErrorCode::kRun, fmt::format("cannot connect to an agon server at {} within {} s: {}",
                                                         endpoint, timeout.count(), diagnose_connection(address)));
  return {channel, {}};
}

PeerIdentity peer_identity(const grpc::AuthContext& context, const Credentials&) {
  PeerIdentity peer;
  for (const grpc::string_ref& name : context.FindPropertyValues(GRPC_X509_CN_PROPERTY_NAME))
    peer.common_name.assign(name.data(), name.size());
  return peer;
}

std::shared_ptr<grpc::ServerCredentials> server_credentials(const Address& address) {
  const Credentials& files = address.credentials;
  if (files.certificate.empty()) return grpc::InsecureServerCredentials();
  grpc::SslServerCredentialsOptions options(GRPC_SSL_REQUEST_AND_REQUIRE_CLIENT_CERTIFICATE_AND_VERIFY);
  options.pem_root_certs = read_text(files.authority);
  options.pem_key_cert_pairs = {{read_text(files.key), read_text(files.certificate)}};
  return grpc::SslServerCredentials(options);
}

std::string probe_address(const Address& address, bool listen) {
  std::string host = address.host;
  if (host.starts_with('[') && host.ends_with(']')) host = host.substr(1, host.size() - 2);
  addrinfo hints{}, *first = nullptr;
  hints.ai_socktype = SOCK_STREAM;
  if (const int error = getaddrinfo(host.c_str(), std::to_string(address.port).c_str(), &hints, &first))
    return fmt::format("{} ({})", gai_strerror(error), host);
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> place(first, freeaddrinfo);
  const int file = socket(place->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const timeval timeout{.tv_sec = 3, .tv_usec = 0};
  const int reuse = 1;
  setsockopt(file, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof(timeout));
  setsockopt(file, SOL_SOCKET, SO_REUSEADDR, &reuse, sizeof(reuse));
  const int done = (listen ? bind : connect)(file, place->ai_addr, place->ai_addrlen), error = errno;
  close(file);
  return done == 0 ? "" : error == EINPROGRESS ? "connection timed out" : std::generic_category().message(error);
}

}  // namespace agon
