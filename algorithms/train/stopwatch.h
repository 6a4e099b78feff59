#pragma once

#include <chrono>
#include <optional>

namespace agon {

/// Accumulates wall time over the intervals between start() and stop().
class Stopwatch {
 public:
  /// Begins an interval, ending the current one if there is one.
  void start() {
    stop();
    started_ = Clock::now();
  }
  /// Ends the current interval, if there is one.
  void stop() {
    if (started_) seconds_ += std::chrono::duration<double>(Clock::now() - *started_).count();
    started_.reset();
  }
  /// Returns the total length of the intervals that have ended, in seconds.
  double seconds() const { return seconds_; }
  /// Sets that total, for resuming from a checkpoint.
  void set_seconds(double seconds) { seconds_ = seconds; }

  /// Runs a stopwatch for the duration of a scope.
  class Scope {
   public:
    explicit Scope(Stopwatch& watch) : watch_(watch) { watch_.start(); }
    ~Scope() { watch_.stop(); }
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    Stopwatch& watch_;
  };

 private:
  using Clock = std::chrono::steady_clock;

  double seconds_ = 0;
  std::optional<Clock::time_point> started_;
};

}  // namespace agon
