#include "engine/comm/grpc/listener.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/resource.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <system_error>

#include "engine/comm/tls/socket.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

constexpr Seconds kIdleTimeout(10);  // allows for the handshake and the join request, or for a last message
constexpr int kReservedFiles = 48;   // for checkpoints, logs and the CRL
constexpr int kMaxIdle = 256;        // connections beyond one for each site

void set_option(int file, int level, int option, int value) { setsockopt(file, level, option, &value, sizeof(value)); }

/// Returns a peer's "IP:PORT", and the source by which its connections are grouped: its IPv4 address or its IPv6 /64.
std::pair<std::string, std::string> describe_peer(const sockaddr_storage& peer) {
  const auto text = [](int family, const void* ip) {
    char buffer[INET6_ADDRSTRLEN] = "";
    inet_ntop(family, ip, buffer, sizeof(buffer));
    return std::string(buffer);
  };
  if (peer.ss_family == AF_INET) {
    sockaddr_in v4;
    std::memcpy(&v4, &peer, sizeof(v4));
    return {fmt::format("{}:{}", text(AF_INET, &v4.sin_addr), ntohs(v4.sin_port)), text(AF_INET, &v4.sin_addr)};
  }
  sockaddr_in6 v6;
  std::memcpy(&v6, &peer, sizeof(v6));
  const bool is_v4 = IN6_IS_ADDR_V4MAPPED(&v6.sin6_addr);
  const std::string ip = is_v4 ? text(AF_INET, v6.sin6_addr.s6_addr + 12) : text(AF_INET6, &v6.sin6_addr);
  std::memset(v6.sin6_addr.s6_addr + 8, 0, 8);  // Keep only the /64 network.
  return {fmt::format("{}:{}", ip, ntohs(v6.sin6_port)), is_v4 ? ip : text(AF_INET6, &v6.sin6_addr)};
}

/// Converts "ipv4:IP:PORT" or "ipv6:[IP%ZONE]:PORT", whose brackets may be percent-encoded, to Connection::address.
std::string plain_address(std::string uri) {
  uri.erase(0, uri.find(':') + 1);
  size_t begin = 0;  // of the IP address, after any opening bracket
  if (uri.starts_with('[')) begin = 1;
  if (uri.starts_with("%5B")) begin = 3;
  const size_t port = uri.rfind(':');
  if (port == uri.npos) return uri;
  return uri.substr(begin, std::min(uri.find_first_of("%]", begin), port) - begin) + uri.substr(port);
}

}  // namespace

Listener::File::~File() {
  if (number >= 0) close(number);
}

Listener::Listener(const Address& address, int sites, OnAccept on_accept, InUse in_use)
    : audit_(address.audit), on_accept_(std::move(on_accept)), in_use_(std::move(in_use)) {
  rlimit limit{};
  getrlimit(RLIMIT_NOFILE, &limit);
  max_file_ = static_cast<int>(std::min<rlim_t>(limit.rlim_cur, INT32_MAX)) - kReservedFiles;
  max_idle_ = sites + kMaxIdle;
  if (const int needed = 2 * kReservedFiles + 4 * sites; max_file_ + kReservedFiles < needed)
    fail(ErrorCode::kUsage, "the limit on open files is {}, expected at least {} for {} sites; raise it (ulimit -Hn)",
         limit.rlim_cur, needed, sites);
  const bool is_wildcard = address.host == "0.0.0.0" || address.host == "[::]";  // both mean IPv4 and IPv6
  std::string problem = bind_all(is_wildcard ? "::" : without_brackets(address.host), address.port);
  if (is_wildcard && !problem.empty()) problem = bind_all("0.0.0.0", address.port);
  if (!problem.empty())
    fail(ErrorCode::kUsage, "the server cannot listen at {}:{}: {}", address.host, address.port, problem);
  start_polling();
}

void Listener::stop_accepting() {
  thread_ = {};
  listeners_.clear();
  start_polling();
}

void Listener::start_polling() {
  thread_ = std::jthread([this](const std::stop_token& stop) {
    while (!stop.stop_requested()) poll_once();
  });
}

std::string Listener::bind_all(const std::string& host, uint16_t port) {
  addrinfo hints{};
  addrinfo* first = nullptr;
  hints.ai_socktype = SOCK_STREAM;
  if (const int error = getaddrinfo(host.c_str(), std::to_string(port).c_str(), &hints, &first))
    return fmt::format("cannot resolve {} (DNS): {}", host, gai_strerror(error));
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> places(first, freeaddrinfo);
  int error = 0;
  for (const addrinfo* place = first; place; place = place->ai_next) {
    const int file =
        listeners_.emplace_back(socket(place->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0)).number;
    if (file >= 0) {
      set_option(file, SOL_SOCKET, SO_REUSEADDR, 1);
      if (place->ai_family == AF_INET6) set_option(file, IPPROTO_IPV6, IPV6_V6ONLY, 0);
      if (bind(file, place->ai_addr, place->ai_addrlen) == 0 && listen(file, SOMAXCONN) == 0) continue;
    }
    error = errno;
    listeners_.pop_back();
  }
  return listeners_.empty() ? std::generic_category().message(error) : "";
}

void Listener::poll_once() {
  std::vector<pollfd> files;
  for (const Connection& connection : connections_) files.push_back({connection.file.number, 0, 0});
  for (const File& listener : listeners_) files.push_back({listener.number, POLLIN, 0});
  poll(files.data(), files.size(), kHeartbeatInterval.count());

  // Close the connections that have ended or have been idle for too long. They come first in `files`.
  used_.clear();
  for (const std::string& uri : in_use_()) used_.insert(plain_address(uri));
  const auto now = Time::now();
  auto file = files.begin();
  for (auto next = connections_.begin(); next != connections_.end(); ++file) {
    const auto connection = next++;
    if (file->revents != 0) {  // gRPC has shut it down, or the peer has reset it
      connections_.erase(connection);
    } else if (used_.contains(connection->address)) {
      connection->idle_since = now;
      connection->was_used = true;
    } else if (now - connection->idle_since > kIdleTimeout) {
      drop(connection);
    }
  }
  for (; file != files.end(); ++file)  // The remaining entries are the listening sockets.
    if (file->revents != 0) accept_from(file->fd);

  if (dropped_ == 0 || !log_limit_.try_take(now)) return;
  log_warning("closed {} idle connection{}, the last from {}", dropped_, dropped_ == 1 ? "" : "s", last_dropped_);
  audit_("idle", {{"count", std::exchange(dropped_, 0)}, {"address", last_dropped_}});
}

void Listener::accept_from(int listener) {
  const auto duplicate = [](int file) { return fcntl(file, F_DUPFD_CLOEXEC, 0); };
  // A connection needs two file descriptors. New ones get the lowest free numbers, so open two and check the second.
  const auto has_room = [&] {
    const File first(duplicate(listener));
    const File second(duplicate(listener));
    return is_between(second.number, 0, max_file_ - 1);
  };
  if (!has_room()) {
    evict(/*max_idle=*/0);
    return std::this_thread::sleep_for(std::chrono::milliseconds(2));  // until gRPC has closed its descriptor
  }
  sockaddr_storage peer{};
  socklen_t size = sizeof(peer);
  const int file = accept4(listener, reinterpret_cast<sockaddr*>(&peer), &size, SOCK_CLOEXEC | SOCK_NONBLOCK);
  if (file < 0) return std::this_thread::sleep_for(std::chrono::milliseconds(2));
  // gRPC takes ownership of `file`. Keep a duplicate, with which the connection can be shut down.
  const int kept_file = duplicate(file);
  if (kept_file < 0) {
    close(file);
    return;
  }
  set_option(file, IPPROTO_TCP, TCP_NODELAY, 1);
  auto [address, source] = describe_peer(peer);
  connections_.emplace_back(kept_file, std::move(address), std::move(source));
  on_accept_(listener, file);
  evict(max_idle_);
}

void Listener::evict(size_t max_idle) {
  if (connections_.size() <= max_idle) return;
  std::map<std::string_view, std::vector<std::list<Connection>::iterator>> idle;  // by source
  size_t count = 0;
  for (auto connection = connections_.begin(); connection != connections_.end(); ++connection) {
    if (used_.contains(connection->address)) continue;
    idle[connection->source].push_back(connection);
    ++count;
  }
  // Orders the sources by their number of idle connections and, if that is equal, by how long the first has been idle.
  const auto is_smaller = [](const auto& a, const auto& b) {
    if (a.second.size() != b.second.size()) return a.second.size() < b.second.size();
    return a.second.front()->idle_since > b.second.front()->idle_since;
  };
  if (count > max_idle) drop(std::ranges::max_element(idle, is_smaller)->second.front());
}

void Listener::drop(std::list<Connection>::iterator connection) {
  shutdown(connection->file.number, SHUT_RDWR);
  if (!connection->was_used) {  // otherwise the coordinator has logged its end
    ++dropped_;
    last_dropped_ = connection->address;
  }
  connections_.erase(connection);
}

}  // namespace agon
