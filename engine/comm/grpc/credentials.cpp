#include "engine/comm/grpc/credentials.h"

#include <grpc/support/log.h>
#include <grpcpp/create_channel.h>
#include <grpcpp/security/credentials.h>
#include <grpcpp/version_info.h>

#ifdef AGON_GRPC_LOGS_WITH_ABSEIL
#include <absl/log/globals.h>
#include <absl/log/initialize.h>
#include <absl/log/log_sink_registry.h>
#endif

#include <cstdlib>
#include <map>
#include <mutex>
#include <nlohmann/json.hpp>
#include <thread>
#include <utility>

#include "engine/comm/grpc/rate_limit.h"
#include "engine/io/files.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

using WallClock = std::chrono::system_clock;  // of gRPC's deadlines

/// Fails a call before it sends anything, unless the server has the certificate that the trial connection verified.
/// gRPC's own check is weaker: it accepts a site's common name as a host name, and ignores revocations.
struct PinnedServer final : grpc::MetadataCredentialsPlugin {
  explicit PinnedServer(std::string verified) : fingerprint(std::move(verified)) {}
  bool IsBlocking() const override { return false; }
  grpc::Status GetMetadata(grpc::string_ref, grpc::string_ref, const grpc::AuthContext& context,
                           std::multimap<std::string, std::string>*) override {
    if (certificate_fingerprint(peer_certificates(context)) == fingerprint) return grpc::Status::OK;
    return {grpc::StatusCode::UNAVAILABLE, "the server's certificate changed between two connections"};
  }
  const std::string fingerprint;
};

/// Makes one attempt to open a gRPC channel. With TLS, a trial connection first verifies the server and fills `route`.
Connection try_connect(const Address& address, const std::string& endpoint, grpc::ChannelArguments arguments,
                       Route& route) {
  const Credentials& files = address.credentials;
  arguments.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
  arguments.SetInt(GRPC_ARG_ENABLE_HTTP_PROXY, 0);  // gRPC interprets the proxy variables differently from curl
  route.target = endpoint;
  auto credentials = grpc::InsecureChannelCredentials();
  if (!files.certificate.empty()) {
    probe_tls(address, route);
    arguments.SetSslTargetNameOverride(route.name);
    if (route.proxy) arguments.SetString("grpc.http_connect_server", endpoint);
    if (route.proxy && !route.proxy->header.empty())
      arguments.SetString("grpc.http_connect_headers", route.proxy->header);
    credentials = grpc::CompositeChannelCredentials(
        grpc::SslCredentials({read_text(files.authority), read_text(files.key), read_text(files.certificate)}),
        grpc::MetadataCredentialsFromPlugin(std::make_unique<PinnedServer>(route.server.fingerprint)));
  }
  const auto channel = grpc::CreateCustomChannel(route.target, credentials, arguments);
  const auto deadline = WallClock::now() + std::chrono::seconds(10);
  while (true) {  // Wait until the channel is ready, has failed, or has timed out.
    const grpc_connectivity_state state = channel->GetState(/*try_to_connect=*/true);
    if (state == GRPC_CHANNEL_READY) break;
    if (state != GRPC_CHANNEL_TRANSIENT_FAILURE && channel->WaitForStateChange(state, deadline)) continue;
    if (files.certificate.empty() && speaks_tls(address))
      fail(ErrorCode::kUsage, "the server uses TLS; pass --cert, --key and --ca");
    throw ServerUnreachable(ErrorCode::kRun, "the port is open, but no agon server answers");
  }
  return {channel, route.server};
}

/// Logs the server's failed TLS handshakes, most of which appear only in gRPC's log. Anybody can cause them, so the log
/// is rate-limited to 20 at once and then one a minute: for each revoked certificate, and for all other peers together.
struct HandshakeFailures {
  static HandshakeFailures& instance() {
    static auto* const failures = new HandshakeFailures;  // never freed, since gRPC's threads outlive main()
    return *failures;
  }
  void on_log(std::string_view line) {
    if (!line.starts_with("Handshake failed with")) return;
    if (const size_t at = line.find("::"); at != line.npos) line.remove_prefix(at + 2);  // leaves OpenSSL's reason
    report({.refusal = std::string(line)});
  }
  void report(const PeerIdentity& peer) {
    const std::lock_guard lock(mutex);
    if (!audit) return;
    Quota& quota = quotas[peer.fingerprint];
    if (!quota.limit.try_take(Time::now())) {
      ++quota.omitted;
      return;
    }
    nlohmann::json fields = {{"reason", "the TLS handshake failed: " + peer.refusal},
                             {"omitted_before", std::exchange(quota.omitted, 0)}};
    if (peer.is_revoked) fields.update({{"peer", peer.common_name}, {"fingerprint", peer.fingerprint}});
    log_warning("rejected {}, whose TLS handshake failed: {}",
                peer.is_revoked ? '"' + peer_text(peer.common_name) + '"' : "an unauthenticated peer", peer.refusal);
    audit("refused", fields);
  }

  struct Quota {
    RateLimit limit{20, Seconds(60)};
    int64_t omitted = 0;
  };
  std::mutex mutex;
  AuditCallback audit;                  // empty on a site
  std::map<std::string, Quota> quotas;  // by fingerprint
};

/// Fails the handshake of a revoked certificate. Other refusals wait for the stream, where the site learns the reason.
struct RevocationCheck final : grpc::experimental::ExternalCertificateVerifier {
  using Request = grpc::experimental::TlsCustomVerificationCheckRequest;
  explicit RevocationCheck(Credentials credentials) : files(std::move(credentials)) {}
  bool Verify(Request* request, std::function<void(grpc::Status)>, grpc::Status* result) override {
    std::string pem;
    for (const grpc::string_ref& part : {request->peer_cert(), request->peer_cert_full_chain()})
      pem.append(part.begin(), part.end());
    const PeerIdentity site = verify_site(pem, files);
    if (site.is_revoked) HandshakeFailures::instance().report(site);
    *result = site.is_revoked ? grpc::Status(grpc::StatusCode::UNAUTHENTICATED, site.refusal) : grpc::Status::OK;
    return true;  // is done
  }
  void Cancel(Request*) override {}
  const Credentials files;
};

}  // namespace

std::string peer_certificates(const grpc::AuthContext& context) {
  std::string pem;
  for (const char* property : {GRPC_X509_PEM_CERT_PROPERTY_NAME, GRPC_X509_PEM_CERT_CHAIN_PROPERTY_NAME})
    for (const grpc::string_ref& value : context.FindPropertyValues(property)) pem.append(value.data(), value.size());
  return pem;
}

// NOLINTNEXTLINE(performance-unnecessary-value-param): runs once for each connection
Connection open_channel(const Address& address, grpc::ChannelArguments arguments) {
  const std::string endpoint = fmt::format("{}:{}", address.host, address.port);
  const std::string prefix = fmt::format("cannot connect to an agon server at {}: ", endpoint);
  int timeout_seconds = address.launched ? 60 : 0;  // A site that joins a remote server makes a single attempt.
  if (is_localhost(address.host)) timeout_seconds = 10;
  const std::chrono::seconds timeout(timeout_seconds);
  const auto start = std::chrono::steady_clock::now();
  // Retry with exponential backoff while the server is unreachable. Any other error is final.
  for (std::chrono::milliseconds pause(50);; pause = std::min(2 * pause, std::chrono::milliseconds(500))) {
    Route route;
    try {
      return try_connect(address, endpoint, arguments, route);
    } catch (const ServerUnreachable& error) {
      if (std::chrono::steady_clock::now() - start > timeout)
        throw ServerUnreachable(error.code(), prefix + error.what());
    } catch (const Error& error) {
      address.audit("refused", {{"peer", route.server.common_name},
                                {"address", endpoint},
                                {"fingerprint", route.server.fingerprint},
                                {"reason", error.what()}});
      throw Error(error.code(), prefix + error.what());
    }
    std::this_thread::sleep_for(pause);
  }
}

std::shared_ptr<grpc::ServerCredentials> server_credentials(const Address& address) {
  const Credentials& files = address.credentials;
  if (files.certificate.empty()) return grpc::InsecureServerCredentials();
  check_server_files(files);
  {
    const std::lock_guard lock(HandshakeFailures::instance().mutex);
    HandshakeFailures::instance().audit = address.audit;
  }
  namespace tls = grpc::experimental;
#if GRPC_CPP_VERSION_MINOR >= 83  // which deprecates the other way
  const auto provider = std::make_shared<tls::InMemoryCertificateProvider>();
  absl::Status status = provider->UpdateRoot(read_text(files.authority));
  status.Update(provider->UpdateIdentityKeyCertPair(
      std::vector<tls::IdentityKeyOrSignerCertPair>{{read_text(files.key), read_text(files.certificate)}}));
  if (!status.ok()) fail(ErrorCode::kUsage, "gRPC refuses --cert, --key or --ca: {}", status.ToString());
  tls::TlsServerCredentialsOptions options = tls::TlsServerCredentialsOptions::Create(provider).value();
  options.set_root_certificate_provider(provider);
#else
  tls::TlsServerCredentialsOptions options(std::make_shared<tls::StaticDataCertificateProvider>(
      read_text(files.authority),
      std::vector<tls::IdentityKeyCertPair>{{read_text(files.key), read_text(files.certificate)}}));
  options.watch_root_certs();
  options.watch_identity_key_cert_pairs();
#endif
  options.set_cert_request_type(GRPC_SSL_REQUEST_AND_REQUIRE_CLIENT_CERTIFICATE_AND_VERIFY);
  if (!files.revocations.empty())
    options.set_certificate_verifier(tls::ExternalCertificateVerifier::Create<RevocationCheck>(files));
  return tls::TlsServerCredentials(options);
}

std::string probe_address(const Address& address, bool listen) {
  try {
    const Socket socket(address.host, address.port, listen);
    return "";
  } catch (const Error& error) {
    return error.what();
  }
}

void filter_grpc_log() {
  static std::atomic_flag filtered;
  if (filtered.test_and_set()) return;
  static const bool verbose = std::getenv("GRPC_VERBOSITY") != nullptr;
#ifdef AGON_GRPC_LOGS_WITH_ABSEIL
  struct Sink : absl::LogSink {
    void Send(const absl::LogEntry& entry) override { HandshakeFailures::instance().on_log(entry.text_message()); }
  };
  absl::InitializeLog();
  absl::SetStderrThreshold(verbose ? absl::LogSeverityAtLeast::kInfo : absl::LogSeverityAtLeast::kFatal);
  absl::AddLogSink(new Sink);  // never freed, since gRPC's threads outlive main()
#else
  if (!verbose) gpr_set_log_verbosity(GPR_LOG_SEVERITY_INFO);
  gpr_set_log_function([](gpr_log_func_args* line) {
    if (verbose) fmt::print(stderr, "{}:{}: {}\n", line->file, line->line, line->message);
    HandshakeFailures::instance().on_log(line->message);
  });
#endif
}

}  // namespace agon
