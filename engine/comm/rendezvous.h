#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "engine/comm/communicator.h"

namespace agon {

/// Files in PEM form, all three or none. Without them only processes of the same machine may connect, unless
/// `insecure`.
struct Credentials {
  std::string certificate, key, authority;
  bool insecure = false;
};

/// True for a name of this machine itself. IPv6 addresses stand in brackets.
inline bool is_this_machine(const std::string& host) {
  return host == "localhost" || host == "[::1]" || host.starts_with("127.");
}

/// Where the first process listens for the others.
struct Address {
  std::string host;
  uint16_t port = 0;
  Credentials credentials;
  /// All were started together, by one user (environment.h): they do not wait long, and one speaks.
  bool launched = false;
};

/// What a site says of itself when it comes to the server.
struct JoinRequest {
  std::string name;
  std::string metadata;  ///< what data it has, as JSON; the transport does not read it
  bool stays = true;     ///< false: it only asks whether it could take part
  bool begun = false;    ///< as the server sees it: the run has begun without this visitor
};

/// The server's answer to a visitor: a text that travels back to it. Throws Error to refuse it; that sentence travels
/// back instead, and the visitor throws it. Called from a thread of the transport, one visitor at a time.
using OnJoin = std::function<std::string(const JoinRequest&)>;

/// Told, in the same thread, of visitors that were received but left before all were there. Returns whether this one
/// may still take part, and come later.
using OnLeave = std::function<bool(const std::string& name)>;

/// The server of a run over sites: returns when `sites` visitors that stay have been received. It has rank 0, and the
/// sites have ranks 1 .. sites in the order of their names. A site that was lost may come back under its name. `late`
/// of the sites need not stay yet, only have asked, or be among the `known`, who took part before: they count as lost
/// until they come. From now on communicator() is the same.
std::shared_ptr<Communicator> open_server(const Address& address, int sites, OnJoin on_join, OnLeave on_leave = nullptr,
                                          int late = 0, const std::vector<std::string>& known = {});

/// Called with the server's answer, before a site waits for the others. It may throw, and the site leaves.
using Answered = std::function<void(const std::string& answer)>;

/// A site: what the server answered, and the way to the others (empty for a visitor that does not stay). Returns when
/// all sites are there. From now on communicator() is the same. May be called again when the connection is lost.
struct JoinResponse {
  std::string answer;
  std::shared_ptr<Communicator> processes;
  /// Of a site that comes back: the iteration with which it calls sync_control() first, together with the others. Until
  /// then exchange() does nothing: the others have made those of the beginning long ago.
  int64_t iteration = -1;
};
JoinResponse join_server(const Address& address, const JoinRequest& request, const Answered& answered = nullptr);

/// What libagon_grpc.so exports: these functions.
struct RendezvousPlugin {
  const char* abi;  ///< as of a device's plugin
  std::shared_ptr<Communicator> (*open)(const Address& address, int sites, OnJoin on_join, OnLeave on_leave, int late,
                                        const std::vector<std::string>& known);
  JoinResponse (*join)(const Address& address, const JoinRequest& request, const Answered& answered);
  std::string (*libraries)();  ///< as of a device's plugin
};
inline constexpr const char* kRendezvousPluginEntry = "agon_meeting_plugin";
/// Opens it. Throws Error(kUsage) if this build has none.
const RendezvousPlugin& rendezvous_plugin();

}  // namespace agon
