#pragma once

#include <optional>
#include <string>

#include "engine/comm/tls/socket.h"

namespace agon {

/// Describes an HTTP proxy.
struct Proxy {
  std::string variable;  ///< the environment variable that names it
  std::string host;      ///< host name or IP address
  uint16_t port = 1080;  ///< curl's default
  std::string header;    ///< "Proxy-Authorization: ...", or "" without a user name; never print it
};

/// Returns the proxy that curl would use for https://`host`: the first of https_proxy, HTTPS_PROXY, all_proxy and
/// ALL_PROXY, unless no_proxy or NO_PROXY lists the host. Throws Error(kUsage) if it is malformed or not an HTTP proxy.
std::optional<Proxy> find_proxy(const std::string& host);

/// Opens a tunnel to `endpoint` (HOST:PORT) with HTTP CONNECT. Throws Error(kUsage) if the proxy refuses, and
/// ServerUnreachable if the proxy or the server is down.
Socket open_tunnel(const Proxy& proxy, const std::string& endpoint);

}  // namespace agon
