#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>

namespace agon::cli {

/// Counts requests to stop, in a signal handler. One request may arrive as several signals: `timeout` and service
/// managers signal a process and then its group, and a terminal that closes is announced by its shell and by the
/// system.
class StopRequests {
 public:
  /// For each signal. False if it belongs to the request before it.
  bool record_signal() {
    const int64_t now = std::chrono::steady_clock::now().time_since_epoch() / std::chrono::milliseconds(1);
    int64_t began = began_;
    if (now - began < kSameRequest || !began_.compare_exchange_strong(began, now)) return false;
    ++count_;
    return true;
  }
  int count() const { return count_; }

 private:
  static constexpr int64_t kSameRequest = 500;  // ms from its first signal to its last
  std::atomic<int64_t> began_ = -kSameRequest;
  std::atomic<int> count_ = 0;
};

}  // namespace agon::cli
