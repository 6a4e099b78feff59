#include "algorithms/train/progress_logger.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "engine/diverged.h"
#include "kernels/error.h"
#include "kernels/runtime/log.h"

namespace agon {

void ProgressLogger::begin_interval(double seconds_training) {
  begin_iteration_ = context_.world().iteration();
  begin_seconds_ = seconds_training;
}

void ProgressLogger::warn_if_exploded(double loss, int64_t iteration) {
  lowest_loss_ = std::min(loss, lowest_loss_.value_or(loss));
  // A discriminator that guesses has a loss of about 1, so a rise from near 0 to that level is not an explosion.
  const bool has_exploded = loss > 10 * std::max(1., std::abs(*lowest_loss_));
  if (!has_exploded || has_warned_) return;
  has_warned_ = true;
  log_warning(
      "warning: the discriminator loss has exploded from {:.3g} to {:.3g} by iteration {}. Training goes on, but may "
      "give worse samples; try a lower discriminator.learning_rate",
      *lowest_loss_, loss, iteration);
}

void ProgressLogger::log(double seconds_training, const std::string& last_checkpoint) {
  const int64_t iteration = context_.world().iteration();
  LogRecord record{.iteration = iteration,
                   .iterations = context_.schedule().last(),
                   .seconds_training = seconds_training,
                   .seconds_simulated = context_.trace().clock().seconds(),
                   .metrics = context_.world().take_metrics()};

  const auto describe_metric = [](const std::string& name) -> std::string {
    if (name == kDiscriminatorLoss) return "discriminator loss";
    if (name == kGeneratorLoss) return "generator loss";
    return fmt::format("metric \"{}\"", name);
  };
  for (const auto& [name, mean] : record.metrics)
    if (!std::isfinite(mean))
      throw Diverged("training diverged: the {} is NaN or infinite at iteration {}; try a lower learning rate{}",
                     describe_metric(name), iteration,
                     last_checkpoint.empty() ? "" : " (the last good checkpoint is " + last_checkpoint + ")");
  if (record.metrics.contains(kDiscriminatorLoss) && context_.settings().has("discriminator.learning_rate"))
    warn_if_exploded(record.metrics.at(kDiscriminatorLoss), iteration);

  record.cells = program_.cell_metrics();
  if (const double elapsed = seconds_training - begin_seconds_; elapsed > 0)
    record.iterations_per_second = static_cast<double>(iteration - begin_iteration_) / elapsed;
  if (record.iterations_per_second > 0)
    record.seconds_left = static_cast<double>(record.iterations - iteration) / record.iterations_per_second;
  begin_interval(seconds_training);
  for (const auto& observer : observers_) observer->on_log(record);
}

}  // namespace agon
