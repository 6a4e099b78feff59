#include "algorithms/privacy/accountant.h"

#include <fmt/format.h>

#include <cmath>
#include <numbers>

#include "engine/text.h"

namespace agon {
namespace {

double upper_tail(double z) { return std::erfc(z / std::numbers::sqrt2) / 2; }

/// Returns the exact delta of a Gaussian mechanism whose mean moves by `shift` standard deviations (Balle & Wang 2018,
/// Theorem 8).
double gaussian_delta(double shift, double epsilon) {
  const double near = epsilon / shift - shift / 2, far = near + shift;
  // Where the tail would underflow, a lower bound on Mills' ratio takes its place.
  const double overlap = far < 30 ? std::exp(epsilon) * upper_tail(far)
                                  : std::exp(-near * near / 2) / std::sqrt(2 * std::numbers::pi) / (far + 1 / far);
  return upper_tail(near) - overlap;
}

/// Returns the smallest number in [0, `high`] that `suffices`, by bisection.
double smallest_sufficient(double high, const auto& suffices) {
  double low = 0;
  for (int halving = 0; halving < 80; ++halving) {
    const double middle = (low + high) / 2;
    (suffices(middle) ? high : low) = middle;
  }
  return high;
}

}  // namespace

double gaussian_epsilon(const std::vector<double>& noise_multipliers, double delta) {
  constexpr double kMargin = 1.0002;  // for rounding errors, here and in the mechanism
  double squared_shift = 0;
  for (const double noise : noise_multipliers) squared_shift += 1 / (noise * noise);
  if (squared_shift == 0) return 0;
  const double shift = std::sqrt(squared_shift);
  return kMargin * smallest_sufficient(shift * (shift / 2 + 40),
                                       [&](double epsilon) { return gaussian_delta(shift, epsilon) <= delta; });
}

double calibrate_noise(double epsilon, double delta) {
  return round_up(smallest_sufficient(1e6, [&](double noise) { return gaussian_epsilon({noise}, delta) <= epsilon; }));
}

double round_up(double value) {
  const double unit = std::pow(10, std::floor(std::log10(value)) - 3);
  return parse_double(fmt::format("{:.3e}", std::ceil(value / unit) * unit));
}

}  // namespace agon
