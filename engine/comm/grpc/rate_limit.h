#pragma once

#include "engine/comm/grpc/protocol.h"

namespace agon {

/// Implements a token bucket that starts with `burst` tokens and gains one every `interval`. Not thread-safe.
class RateLimit {
 public:
  RateLimit(int burst, Seconds interval) : burst_(burst), interval_(interval) {}

  /// Returns how long it takes until there is a token.
  Seconds delay(Time::time_point now) const {
    return std::max<Seconds>(Seconds::zero(), full_at_ - now.time_since_epoch() - (burst_ - 1) * interval_);
  }
  /// Takes `tokens`, and goes into debt if there are fewer.
  void take(Time::time_point now, double tokens = 1) {
    full_at_ = std::max<Seconds>(full_at_, now.time_since_epoch()) + tokens * interval_;
  }
  /// Takes a token if there is one, and returns whether there was.
  bool try_take(Time::time_point now) {
    if (delay(now) > Seconds(1e-6)) return false;
    take(now);
    return true;
  }
  /// Returns whether the bucket holds all `burst` tokens again.
  bool is_full(Time::time_point now) const { return full_at_ <= now.time_since_epoch(); }

 private:
  int burst_;
  Seconds interval_;
  Seconds full_at_{};  // since the clock's epoch
};

}  // namespace agon
