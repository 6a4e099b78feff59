#include "engine/comm/tls/proxy.h"

#include <arpa/inet.h>
#include <openssl/evp.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <cstdio>
#include <cstdlib>
#include <sstream>

#include "engine/comm/rendezvous.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns the name of the first of these environment variables that is not empty, or null.
const char* first_variable(std::initializer_list<const char*> names) {
  for (const char* name : names)
    if (const char* value = std::getenv(name); value && *value) return name;
  return nullptr;
}

/// Parses all of `text` as a number.
template <class Number>
bool parse_digits(std::string_view text, Number& number, int base = 10) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number, base);
  return error == std::errc() && end == text.data() + text.size();
}

/// Returns whether an entry of no_proxy covers `host`. An entry is a domain, an IP address, or a CIDR block.
bool covers(std::string entry, std::string host) {
  for (const int family : {AF_INET, AF_INET6}) {
    // If `host` is an IP address of this family, compare its leading bits with those of the entry's network.
    uint8_t address[16], network[16];
    if (inet_pton(family, host.c_str(), address) != 1) continue;
    const size_t slash = entry.find('/');
    const unsigned address_bits = family == AF_INET ? 32 : 128;
    unsigned prefix_bits = address_bits;
    if (slash != std::string::npos) {
      if (!parse_digits(entry.substr(slash + 1), prefix_bits) || prefix_bits > address_bits) return false;
      if (prefix_bits == 0) prefix_bits = address_bits;  // curl ignores "/0"
    }
    if (inet_pton(family, entry.substr(0, slash).c_str(), network) != 1) return false;
    for (unsigned bit = 0; bit < prefix_bits; ++bit) {
      const int mask = 0x80 >> (bit % 8);
      if ((address[bit / 8] & mask) != (network[bit / 8] & mask)) return false;
    }
    return true;
  }
  // Otherwise `host` is a name, and must be the entry's domain or one of its subdomains.
  if (host.ends_with('.')) host.pop_back();
  if (entry.ends_with('.')) entry.pop_back();
  if (entry.starts_with('.')) entry.erase(0, 1);
  return ("." + host).ends_with("." + entry);
}

/// Returns whether no_proxy or NO_PROXY lists `host`.
bool bypasses_proxy(const std::string& host) {
  const char* const variable = first_variable({"no_proxy", "NO_PROXY"});
  std::string list = variable ? ascii_lower(std::getenv(variable)) : "";
  if (list == "*") return true;
  std::ranges::replace(list, ',', ' ');
  std::istringstream entries(list);
  for (std::string entry; entries >> entry;)
    if (covers(entry, ascii_lower(without_brackets(host)))) return true;
  return false;
}

/// Returns the header of HTTP basic authentication for a URL's percent-encoded USER[:PASSWORD].
std::string authorization_header(std::string login) {
  if (login.find(':') == std::string::npos) login += ':';
  for (size_t at = 0; at + 2 < login.size(); ++at) {  // Decode each %XX.
    uint8_t byte = 0;
    if (login[at] == '%' && parse_digits(login.substr(at + 1, 2), byte, 16))
      login.replace(at, 3, 1, static_cast<char>(byte));
  }
  std::string base64((login.size() + 2) / 3 * 4, '\0');  // 4 characters for every 3 bytes, rounded up
  EVP_EncodeBlock(reinterpret_cast<uint8_t*>(base64.data()), reinterpret_cast<const uint8_t*>(login.data()),
                  static_cast<int>(login.size()));
  return "Proxy-Authorization: Basic " + base64;
}

}  // namespace

std::optional<Proxy> find_proxy(const std::string& host) {
  const char* const variable = first_variable({"https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"});
  if (!variable || bypasses_proxy(host)) return std::nullopt;
  Proxy proxy;
  proxy.variable = variable;
  std::string url = std::getenv(variable);  // may contain a password, so errors do not quote it
  // Take the URL apart from the left: [SCHEME://][USER:PASSWORD@]HOST[:PORT][/PATH].
  if (const size_t end = url.find("://"); end != std::string::npos && end == url.find(':')) {
    if (const std::string scheme = ascii_lower(url.substr(0, end)); scheme != "http")
      fail(
          ErrorCode::kUsage,
          "expected an http:// proxy in ${}, got {}://, which agon does not support; set https_proxy to an HTTP proxy, "
          "or add {} to no_proxy",
          variable, scheme, host);
    url.erase(0, end + 3);
  }
  if (const size_t at = url.rfind('@'); at != std::string::npos) {
    proxy.header = authorization_header(url.substr(0, at));
    url.erase(0, at + 1);
  }
  url = url.substr(0, url.find_first_of("/?#"));
  const size_t colon = url.find(':', url.starts_with('[') ? url.find(']') : 0);  // skips the colons in [IPv6]
  proxy.host = url.substr(0, colon);
  const bool has_port = colon != std::string::npos && colon + 1 < url.size();
  if (proxy.host.empty() || (has_port && !parse_digits(url.substr(colon + 1), proxy.port)))
    fail(ErrorCode::kUsage, "expected [http://][USER:PASSWORD@]HOST[:PORT] in ${}, got a malformed URL", variable);
  return proxy;
}

Socket open_tunnel(const Proxy& proxy, const std::string& endpoint) {
  const std::string name = fmt::format("the proxy {}:{} (${})", proxy.host, proxy.port, proxy.variable);
  Socket socket = [&] {
    try {
      return Socket(proxy.host, proxy.port);
    } catch (const ServerUnreachable& error) {
      throw ServerUnreachable(error.code(), fmt::format("{} does not answer: {}", name, error.what()));
    }
  }();
  socket.send(fmt::format("CONNECT {0} HTTP/1.1\r\nHost: {0}\r\n{1}{2}\r\n", endpoint, proxy.header,
                          proxy.header.empty() ? "" : "\r\n"));
  // Read the response's header byte by byte, so that no data of the tunnel is consumed.
  std::string response;
  while (!response.ends_with("\r\n\r\n") && response.size() < 65536) {
    const std::string byte = socket.receive(1);
    if (byte.empty()) break;
    response += byte;
  }
  int status = 0;
  if (response.empty()) throw ServerUnreachable(ErrorCode::kRun, name + " sent no response");
  if (std::sscanf(response.c_str(), "HTTP/1.%*1d %3d", &status) != 1)
    fail(ErrorCode::kUsage, "{} does not speak HTTP; check its port", name);
  if (status / 100 == 2) return socket;
  const bool is_temporary = status / 100 == 5 || status == 408 || status == 429;  // server error, timeout, rate limit
  if (is_temporary)
    throw ServerUnreachable(ErrorCode::kRun, fmt::format("{} cannot reach the server (HTTP {})", name, status));
  if (status == 407)
    fail(ErrorCode::kUsage, "{} {} (HTTP 407); set it to http://USER:PASSWORD@HOST:PORT, for basic authentication",
         name, proxy.header.empty() ? "requires a login" : "rejects the login");
  fail(ErrorCode::kUsage, "{} refuses the connection (HTTP {}); ask its administrator to allow CONNECT {}", name,
       status, endpoint);
}

}  // namespace agon
