// Student's t distribution with a whole number of degrees of freedom (Abramowitz & Stegun 1964, 26.7.3 and 26.7.4).
#pragma once

#include <cmath>
#include <cstdint>
#include <numbers>

namespace agon {

/// Returns P(|T| <= t), where T has Student's t distribution with `dof` degrees of freedom. Requires t >= 0 and dof >=
/// 1.
inline double student_within(double t, int64_t dof) {
  const double angle = std::atan(t / std::sqrt(static_cast<double>(dof))), cosine = std::cos(angle);
  const bool odd = dof % 2 == 1;
  double term = odd ? cosine : 1, sum = 0;
  for (int64_t i = odd ? 2 : 1; i < dof; i += 2) {
    sum += term;
    term *= cosine * cosine * static_cast<double>(i) / static_cast<double>(i + 1);
  }
  return odd ? 2 / std::numbers::pi * (angle + std::sin(angle) * sum) : std::sin(angle) * sum;
}

/// Returns the critical value of a two-sided confidence interval: the t for which student_within() is `level`.
inline double student_radius(int64_t dof, double level = 0.95) {
  double t = 0;  // found by bisection
  for (double step = 8; step > 1e-9; step /= 2)
    if (student_within(t + step, dof) < level) t += step;
  return t;
}

}  // namespace agon
