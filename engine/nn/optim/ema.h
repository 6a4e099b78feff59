#pragma once

#include "engine/nn/graph/batched_model.h"

namespace agon {

/// Computes average = decay * average + (1 - decay) * source on the weights, and copies the running statistics of
/// `source`. Both models must have the same network and number of replicas.
void ema_update(BatchedModel& average, const BatchedModel& source, double decay);

/// Returns the decay that Ema::update() uses after `iteration`, without a burn-in.
double warmed_up_decay(double decay, int64_t iteration);

/// Maintains an exponential moving average (EMA) of one model's weights in another model (Yazici et al. 2019).
class Ema {
 public:
  /// Initializes `average`, which must outlive this object, as a copy of `source`.
  Ema(BatchedModel& average, const BatchedModel& source, double decay, BurnIn burn_in = {});

  /// Updates the average after `iteration`, counted from 1. The decay warms up as min(decay, (1 + t) / (10 + t)), where
  /// t is `iteration` rounded down to a power of two, so that the initial weights are forgotten quickly. With a
  /// burn-in, the half-life instead grows from 0 to its final value during the burn-in.
  void update(const BatchedModel& source, int64_t iteration);
  /// Returns the model that holds the average.
  const BatchedModel& average() const { return average_; }

 private:
  BatchedModel& average_;
  double decay_;
  BurnIn burn_in_;
};

}  // namespace agon
