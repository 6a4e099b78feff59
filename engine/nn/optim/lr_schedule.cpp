#include "engine/nn/optim/lr_schedule.h"

#include <algorithm>
#include <cmath>

namespace agon {

double LrSchedule::rate(double base_rate, int64_t iteration) const {
  if (iteration <= warmup) return base_rate * static_cast<double>(iteration) / static_cast<double>(warmup + 1);
  if (kind == Kind::kConstant) return base_rate;
  const double length = std::max(1.0, static_cast<double>(iterations - warmup));
  // The + 1 keeps the rate of the last iteration above zero.
  const double remaining = std::max(0.0, static_cast<double>(iterations - iteration + 1) / length);
  return base_rate * (kind == Kind::kLinear ? remaining : (1 - std::cos(std::acos(-1.0) * remaining)) / 2);
}

}  // namespace agon
