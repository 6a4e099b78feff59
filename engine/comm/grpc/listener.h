#pragma once

#include <functional>
#include <list>
#include <set>
#include <thread>

#include "engine/comm/grpc/rate_limit.h"

namespace agon {

/// Accepts the TCP connections of `agon serve` in place of gRPC, which neither limits their number nor lets its user
/// close one. A connection is idle unless it carries a join request or a site. Idle connections are closed after a few
/// seconds, or earlier if there are too many, so that they never use up the process's file descriptors.
class Listener {
 public:
  /// Takes ownership of `file`, a nonblocking socket that `listener` has accepted.
  using OnAccept = std::function<void(int listener, int file)>;
  /// Returns the addresses of the connections that are in use, as gRPC reports them.
  using InUse = std::function<std::vector<std::string>()>;

  /// Listens at every IP address of Address::host for `sites` sites, and calls the callbacks on a thread of its own.
  /// Throws Error(kUsage) if it cannot.
  Listener(const Address& address, int sites, OnAccept on_accept, InUse in_use);

  /// Closes the port. Idle connections are still closed when they are due.
  void stop_accepting();

 private:
  /// Owns a file descriptor, or -1.
  struct File {
    explicit File(int file) : number(file) {}
    File(const File&) = delete;
    ~File();
    const int number;
  };
  struct Connection {
    Connection(int socket, std::string address, std::string source)
        : file(socket), address(std::move(address)), source(std::move(source)) {}
    const File file;            ///< a duplicate of gRPC's, whose number could be reused at any time
    const std::string address;  ///< IP:PORT, without brackets
    const std::string source;   ///< the IPv4 address, or the IPv6 /64 network
    Time::time_point idle_since = Time::now();
    bool was_used = false;
  };

  /// Listens at every IP address of `host`. Returns the system's error text if it can at none, or "".
  std::string bind_all(const std::string& host, uint16_t port);
  /// Starts the thread that calls poll_once().
  void start_polling();
  /// Waits a moment for a new connection, and closes the idle ones that are due.
  void poll_once();
  /// Accepts a connection if that leaves enough file descriptors for the run.
  void accept_from(int listener);
  /// Closes the oldest idle connection of the source that has the most, if there are more than `max_idle` in all.
  void evict(size_t max_idle);
  /// Closes a connection, and counts it for the log.
  void drop(std::list<Connection>::iterator connection);

  const AuditCallback audit_;
  const OnAccept on_accept_;
  const InUse in_use_;
  int max_file_ = 0;     ///< connections use only descriptors below this number; the rest are reserved for the run
  size_t max_idle_ = 0;  ///< maximum number of idle connections
  std::list<File> listeners_;
  std::list<Connection> connections_;  ///< oldest first
  std::set<std::string> used_;         ///< Connection::address of those that are in use
  RateLimit log_limit_{5, Seconds(60)};
  int64_t dropped_ = 0;       ///< connections that are closed, but not yet logged
  std::string last_dropped_;  ///< the address of the last of them
  std::jthread thread_;
};

}  // namespace agon
