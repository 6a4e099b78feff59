#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"

namespace agon {

/// Holds the paths of the PEM files for mutual TLS: all three or none. Without them, only local peers may connect.
struct Credentials {
  std::string certificate;  ///< this side's certificate
  std::string key;          ///< its private key
  std::string authority;    ///< the CA certificate that signed both sides' certificates
  std::string revocations;  ///< optional list of the certificates that the CA has revoked (CRL)
};

/// Returns whether `host` is a loopback name or address. IPv6 addresses must be in brackets.
inline bool is_localhost(const std::string& host) {
  return host == "localhost" || host == "[::1]" || host.starts_with("127.");
}

/// Records how a site has disturbed a run.
struct SiteConduct {
  int offenses = 0;          ///< removals for violating the protocol or stalling
  double interruptions = 0;  ///< number of times it has left the run; decreases while it takes part
  double stalled = 0;        ///< seconds for which it has held up the run before leaving; decreases while it takes part
  std::chrono::steady_clock::time_point backoff_end;  ///< when it may rejoin
};

/// Receives a security-relevant event and a JSON object with its details, on any thread. It must not throw.
using AuditCallback = std::function<void(const std::string& event, const nlohmann::json& fields)>;

/// Describes where rank 0 listens and how to connect to it.
struct Address {
  std::string host;         ///< host name or IP address
  uint16_t port = 0;        ///< TCP port
  Credentials credentials;  ///< of this process
  /// Marks ranks that one launcher started (environment.h), as opposed to independent sites. They need no
  /// certificates, their rendezvous times out, any of them may stop the run, and only one logs.
  bool launched = false;
  /// Gives the seconds that the server waits for a site that is connected but holds up the run, and that a site waits
  /// for the answer to its join request.
  double stall_timeout = 300;
  double start_timeout = 0;  ///< seconds for which open_server() waits for the sites; 0: without a limit
  AuditCallback audit = [](const std::string&, const nlohmann::json&) {};  ///< logs connections, refusals and traffic
  double rejoin_delay = 1;  ///< seconds until a site may rejoin after leaving twice; doubles with each further time
  /// Holds the server's record of each site. Copies share it, so that a ban still holds when open_server() is called
  /// again.
  std::shared_ptr<std::map<std::string, SiteConduct>> conduct = std::make_shared<std::map<std::string, SiteConduct>>();
  /// Returns whether the operator has asked the server to stop. If so, Communicator::abort() makes the sites throw
  /// RunEnded instead of RootFailure. May be called on any thread.
  std::function<bool()> stop_requested = [] { return false; };
};

/// Holds what a site sends to the server when it connects.
struct JoinRequest {
  std::string name;          ///< site name; must equal the common name in its certificate
  std::string metadata;      ///< JSON description of its dataset; opaque to the communicator
  bool participates = true;  ///< false: only checks whether it could join (agon join --check)
  bool run_started = false;  ///< set by the server: the request arrived after the run started
};

/// Handles a join request on the server and returns the payload of the response. To reject the site, throw Error: the
/// site then throws the same message and code. Runs on a thread of its own, one request at a time, and may be slow.
using OnJoin = std::function<std::string(const JoinRequest&)>;

/// Handles an accepted site that disconnects before the run starts. Returns whether to keep its slot so that it can
/// join late. Never runs concurrently with OnJoin.
using OnLeave = std::function<bool(const std::string& name)>;

/// Signals that Address::start_timeout has passed.
class SitesAbsent : public Error {
 public:
  SitesAbsent() : Error(ErrorCode::kRun, "the sites have not connected in time") {}
};

/// Listens at `address` until the result is destroyed, and blocks until `sites` sites have joined. The server is
/// rank 0; the sites get ranks 1 .. sites in name order. A disconnected site may rejoin under its name.
///   late: how many sites may be absent at the start; they count as failed until they join. Each must have sent a check
///         request or be in `known`
///   known: names of the sites that took part before a resume
/// Throws Error(kUsage) if the port cannot be opened, and SitesAbsent.
std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave = nullptr,
                                          int late = 0, const std::vector<std::string>& known = {});

/// Inspects the server's payload before the site waits for the other sites. If it throws, the site disconnects.
using OnAccepted = std::function<void(const std::string& payload)>;

/// Holds the result of joining a server.
struct JoinResponse {
  std::string payload;                      ///< what the server's OnJoin returned
  std::shared_ptr<Communicator> processes;  ///< null if the request was only a check
  /// Gives the iteration at which a rejoining site must first call sync_control(), or -1 at the start of a run. Until
  /// that call exchange() is a no-op, because the other ranks are long past the setup collectives.
  int64_t iteration = -1;
};

/// Signals that no server answered, as opposed to one that refused this site or that this site does not trust. Trying
/// again later may succeed.
class ServerUnreachable : public Error {
 public:
  using Error::Error;
};

/// Signals to a site that the run has finished or was stopped without it, so that reconnecting is pointless. Both
/// join_server() and the communicator throw it.
class RunEnded : public Error {
 public:
  RunEnded()
      : Error(ErrorCode::kRun,
              "the server has ended the run before this site received the generator; ask its operator for the "
              "generator, or run agon join again if the run is resumed") {}
};

/// Joins the server at `address`, and blocks until the run starts. A check request returns as soon as the server
/// responds. To reconnect, destroy the result and call it again. Throws Error if the server is unreachable or rejects
/// the site, and RootFailure if the connection breaks after the site was accepted.
JoinResponse join_server(const Address& address, const JoinRequest& request, const OnAccepted& on_accepted = nullptr);

/// Holds the entry points of the gRPC plugin (libagon_grpc.so).
struct RendezvousPlugin {
  const char* abi;  ///< AGON_PLUGIN_ABI of the plugin's build
  /// Implements open_server().
  std::shared_ptr<Communicator> (*open)(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                        const std::vector<std::string>& known);
  /// Implements join_server().
  JoinResponse (*join)(const Address& address, const JoinRequest& request, const OnAccepted& on_accepted);
  /// Returns the names and versions of the libraries that the plugin uses.
  std::string (*libraries)();
};
/// Names the exported function that returns the RendezvousPlugin.
inline constexpr const char* kRendezvousPluginEntry = "agon_rendezvous_plugin";
/// Loads the gRPC plugin. Throws Error(kUsage) if this build has none.
const RendezvousPlugin& rendezvous_plugin();

}  // namespace agon
