#pragma once

#include <cstdint>
#include <string>
#include <string_view>

namespace agon {

/// Returns `host` without the brackets around an IPv6 address.
std::string without_brackets(const std::string& host);

/// Owns a blocking TCP socket whose operations time out after 10 seconds.
class Socket {
 public:
  /// Connects to the first address of `host` that answers, or binds to it if `listen` is set. Throws ServerUnreachable
  /// with the system's reason.
  Socket(const std::string& host, uint16_t port, bool listen = false);
  Socket(Socket&& other) noexcept;
  ~Socket();

  /// Returns the file descriptor.
  int file() const { return file_; }
  /// Returns the numeric address in gRPC's syntax, such as "ipv4:192.0.2.1:7000".
  const std::string& target() const { return target_; }
  /// Sends `bytes`. A failure shows in the next receive().
  void send(std::string_view bytes) const;
  /// Returns the next `count` bytes, or fewer if the connection ends or times out.
  std::string receive(size_t count) const;

 private:
  int file_ = -1;
  std::string target_;
};

}  // namespace agon
