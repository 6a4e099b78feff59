#pragma once

#include <atomic>
#include <cstdint>
#include <optional>
#include <string>

#include "algorithms/core/program.h"
#include "algorithms/train/observer.h"

namespace agon {

/// Reports the progress of a run: losses and throughput to the observers, and the iteration to a counter that another
/// thread may poll.
class ProgressLogger {
 public:
  /// Creates the logger of a run. The arguments must outlive it.
  ProgressLogger(TrainContext& context, const Program& program, const Observers& observers)
      : context_(context), program_(program), observers_(observers) {}

  /// Begins a logging interval at the current iteration.
  void begin_interval(double seconds_training);
  /// Passes the current interval to Observer::on_log() and begins the next. Collective: every rank must call it.
  /// Throws Error(kRun) if a loss is NaN or infinite; the message names `last_checkpoint` unless it is empty.
  /// Warns once if the discriminator loss explodes but stays finite.
  void log(double seconds_training, const std::string& last_checkpoint);

  /// Sets the counter, which must outlive the run. See Trainer::set_progress_counter().
  void set_counter(std::atomic<int64_t>& counter) { counter_ = &counter; }
  /// Stores the current iteration in the counter.
  void publish_iteration() { publish(context_.world().iteration()); }
  /// Stores -1 in the counter, which means that files are being written.
  void publish_saving() { publish(-1); }

 private:
  void warn_if_exploded(double loss, int64_t iteration);
  void publish(int64_t value) {
    if (counter_) *counter_ = value;
  }

  TrainContext& context_;
  const Program& program_;
  const Observers& observers_;
  std::atomic<int64_t>* counter_ = nullptr;
  int64_t begin_iteration_ = 0;        ///< Iteration at which the current interval began.
  double begin_seconds_ = 0;           ///< Training time at that point.
  std::optional<double> lowest_loss_;  ///< Lowest mean discriminator loss of an interval.
  bool has_warned_ = false;
};

}  // namespace agon
