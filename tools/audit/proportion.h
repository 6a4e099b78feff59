#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>

namespace agon {

/// Holds an estimated fraction in [0, 1] and its 95% confidence interval.
struct Proportion {
  double value = 0;
  double low = 0;
  double high = 1;

  /// Returns `value` with the Wilson score interval (Wilson 1927) for `trials` > 0 independent trials. The normal
  /// quantile `z` sets the confidence level.
  static Proportion wilson(double value, double trials, double z = 1.959964) {
    const double shrink = z * z / trials, center = (value + shrink / 2) / (1 + shrink);
    const double radius = std::sqrt(shrink * value * (1 - value) + shrink * shrink / 4) / (1 + shrink);
    return {value, std::clamp(center - radius, 0., value), std::clamp(center + radius, value, 1.)};
  }
  /// Returns successes / trials with its Wilson interval, or 0 in [0, 1] if there are no trials.
  static Proportion of(int64_t successes, int64_t trials) {
    const auto n = static_cast<double>(trials);
    return trials > 0 ? wilson(static_cast<double>(successes) / n, n) : Proportion{};
  }
};

}  // namespace agon
