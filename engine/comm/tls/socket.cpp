#include "engine/comm/tls/socket.h"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <memory>
#include <system_error>
#include <utility>

#include "engine/comm/rendezvous.h"

namespace agon {

std::string without_brackets(const std::string& host) {
  return host.starts_with('[') && host.ends_with(']') ? host.substr(1, host.size() - 2) : host;
}

Socket::Socket(const std::string& host, uint16_t port, bool listen) {
  addrinfo hints{};
  addrinfo* first = nullptr;
  hints.ai_socktype = SOCK_STREAM;
  if (const int error = getaddrinfo(without_brackets(host).c_str(), std::to_string(port).c_str(), &hints, &first))
    throw ServerUnreachable(ErrorCode::kRun, fmt::format("cannot resolve {} (DNS): {}", host, gai_strerror(error)));
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> places(first, freeaddrinfo);
  // Try each address of the host in turn. If none works, report the first error.
  int error = 0;
  for (const addrinfo* place = first; place; place = place->ai_next) {
    file_ = socket(place->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
    const timeval timeout{.tv_sec = 10, .tv_usec = 0};
    const int reuse = 1;
    for (const int option : {SO_SNDTIMEO, SO_RCVTIMEO})
      setsockopt(file_, SOL_SOCKET, option, &timeout, sizeof(timeout));
    if (listen) setsockopt(file_, SOL_SOCKET, SO_REUSEADDR, &reuse, sizeof(reuse));
    const auto bind_or_connect = listen ? bind : connect;
    if (file_ >= 0 && bind_or_connect(file_, place->ai_addr, place->ai_addrlen) == 0) {
      char ip[NI_MAXHOST] = "";
      getnameinfo(place->ai_addr, place->ai_addrlen, ip, sizeof(ip), nullptr, 0, NI_NUMERICHOST);
      target_ =
          place->ai_family == AF_INET ? fmt::format("ipv4:{}:{}", ip, port) : fmt::format("ipv6:[{}]:{}", ip, port);
      return;
    }
    if (error == 0) error = errno == EINPROGRESS ? ETIMEDOUT : errno;  // connect() reports a timeout as EINPROGRESS
    if (file_ >= 0) close(file_);
  }
  throw ServerUnreachable(ErrorCode::kRun, std::generic_category().message(error));
}

Socket::Socket(Socket&& other) noexcept : file_(std::exchange(other.file_, -1)), target_(std::move(other.target_)) {}

Socket::~Socket() {
  if (file_ >= 0) close(file_);
}

void Socket::send(std::string_view bytes) const { ::send(file_, bytes.data(), bytes.size(), MSG_NOSIGNAL); }

std::string Socket::receive(size_t count) const {
  std::string bytes(count, '\0');
  const ssize_t got = recv(file_, bytes.data(), count, MSG_WAITALL);
  bytes.resize(got < 0 ? 0 : static_cast<size_t>(got));
  return bytes;
}

}  // namespace agon
