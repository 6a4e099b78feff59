#pragma once

#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdint>

namespace agon::cli {

/// Counts requests to stop, and merges signals that arrive close together into one request. Async-signal-safe.
///
/// One request can arrive as several signals: `timeout` and service managers signal a process and then its group, and
/// both the shell and the kernel send SIGHUP when a terminal closes.
class StopRequests {
 public:
  /// Records a signal. Returns true if it starts a new request, and false if it belongs to the previous one.
  bool record_signal(int signal) {
    const int64_t now = std::chrono::steady_clock::now().time_since_epoch() / std::chrono::milliseconds(1);
    int64_t start = request_start_ms_;
    if (now - start < kDebounceMs || !request_start_ms_.compare_exchange_strong(start, now)) return false;
    if (count_++ == 0) signal_ = signal;
    return true;
  }
  /// Returns the number of requests so far.
  int count() const { return count_; }
  /// Returns 128 + the number of the first signal, as shells do. Assumes SIGTERM if this process has received no
  /// signal, as when the stop request came from another rank.
  int exit_code() const { return 128 + signal_; }

 private:
  static constexpr int64_t kDebounceMs = 500;  // Maximum time between the first and the last signal of a request.
  std::atomic<int64_t> request_start_ms_ = -kDebounceMs;
  std::atomic<int> count_ = 0;
  std::atomic<int> signal_ = SIGTERM;
};

}  // namespace agon::cli
