#include "engine/nn/optim/ema.h"

#include <algorithm>
#include <cmath>

namespace agon {

void ema_update(BatchedModel& average, const BatchedModel& source, double decay) {
  if (average.replicas() == 0) return;
  const auto rounded = static_cast<float>(decay);
  average.device().run(ops::Axpby{.replicas = average.replicas(),
                                  .count = average.network().parameters(),
                                  .x = source.weights(),
                                  .y = average.weights(),
                                  .a = rounded,
                                  .b = 1.f - rounded,  // a + b must be exactly 1, or the average would drift
                                  .intra_op = average.intra_op()});
  average.copy_running_stats(source);
}

// Rounding the iteration down to a power of two makes the decay change rarely, so that most iterations can replay one
// CUDA graph.
double warmed_up_decay(double decay, int64_t iteration) {
  const double t = std::exp2(std::floor(std::log2(static_cast<double>(iteration))));
  return std::min(decay, (1 + t) / (10 + t));
}

Ema::Ema(BatchedModel& average, const BatchedModel& source, double decay, BurnIn burn_in)
    : average_(average), decay_(decay), burn_in_(burn_in) {
  ema_update(average_, source, 0);
}

void Ema::update(const BatchedModel& source, int64_t iteration) {
  if (burn_in_.iterations > 0) {
    const double half_life = burn_in_.factor(iteration, 0, 1);  // as a fraction of the final half-life
    return ema_update(average_, source, half_life > 0 ? std::pow(decay_, 1 / half_life) : 0);
  }
  ema_update(average_, source, warmed_up_decay(decay_, iteration));
}

}  // namespace agon
