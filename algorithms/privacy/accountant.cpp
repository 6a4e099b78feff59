#include "algorithms/privacy/accountant.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numbers>

namespace agon {
namespace {

constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// Returns the RDP orders over which epsilon is minimized.
const std::vector<double>& renyi_orders() {
  static const std::vector<double> all = [] {
    std::vector<double> orders;
    for (int tenths = 1; tenths < 100; ++tenths) orders.push_back(1 + tenths / 10.0);
    for (int order = 11; order < 64; ++order) orders.push_back(order);
    orders.insert(orders.end(), {128, 256, 512, 1024});
    return orders;
  }();
  return all;
}

/// Returns log(exp(a) + exp(b)).
double log_add(double a, double b) {
  const double smaller = std::min(a, b), larger = std::max(a, b);
  return smaller == -kInfinity ? larger : larger + std::log1p(std::exp(smaller - larger));
}

/// Returns the log of the absolute binomial coefficient (n choose k).
double log_choose(double n, double k) { return std::lgamma(n + 1) - std::lgamma(k + 1) - std::lgamma(n - k + 1); }

double log_erfc(double x) {
  if (x < 25) return std::log(std::erfc(x));
  const double s = 1 / (x * x);  // erfc underflows: use its asymptotic series
  return -x * x - std::log(x * std::sqrt(std::numbers::pi)) + std::log1p(s * (-0.5 + s * (0.75 - 1.875 * s)));
}

/// Returns log A_alpha, the log of the alpha-th moment of the privacy loss (Mironov, Talwar & Zhang 2019, section 3.3).
double log_moment(double q, double sigma, int alpha) {
  double sum = -kInfinity;
  for (int i = 0; i <= alpha; ++i)
    sum = log_add(
        sum, log_choose(alpha, i) + i * std::log(q) + (alpha - i) * std::log1p(-q) + (i * i - i) / (2 * sigma * sigma));
  return sum;
}

/// Returns log A_alpha for a fractional alpha from two series, or infinity if they do not converge.
double log_moment(double q, double sigma, double alpha) {
  constexpr int kMaxTerms = 1000;
  const double z = sigma * sigma * std::log(1 / q - 1) + 0.5;
  double sum = -kInfinity, last[2] = {-kInfinity, -kInfinity};
  for (int i = 0; i < kMaxTerms; ++i) {
    const double j = alpha - i, choose = log_choose(alpha, i);
    const auto term = [&](double in, double out, double tail) {
      return choose + in * std::log(q) + out * std::log1p(-q) + (in * in - in) / (2 * sigma * sigma) + std::log(0.5) +
             log_erfc(tail / (std::numbers::sqrt2 * sigma));
    };
    const double terms[2] = {term(i, j, i - z), term(j, i, z - j)};
    sum = log_add(sum, log_add(terms[0], terms[1]));
    if (terms[0] < last[0] && terms[1] < last[1] && std::max(terms[0], terms[1]) < sum - 30) return sum;
    std::copy_n(terms, 2, last);
  }
  return kInfinity;
}

double renyi_divergence(double q, double sigma, double order) {
  if (q >= 1) return order / (2 * sigma * sigma);
  const bool is_integer = order == std::floor(order);
  return (is_integer ? log_moment(q, sigma, static_cast<int>(order)) : log_moment(q, sigma, order)) / (order - 1);
}

/// Returns the epsilon that follows from the `divergences` at `scale` times each of renyi_orders().
double epsilon_from(const std::vector<double>& divergences, double scale, double delta) {
  double min = kInfinity;
  for (size_t i = 0; i < divergences.size(); ++i) {
    const double order = scale * renyi_orders()[i], divergence = divergences[i];
    if (order <= 1) continue;
    // Epsilon is 0 if the bound sqrt(1 - exp(-KL)) is already below delta. Otherwise use Proposition 12 of Canonne,
    // Kamath & Steinke (2020).
    if (delta * delta + std::expm1(-divergence) > 0) return 0;
    min = std::min(min, divergence + std::log1p(-1 / order) - std::log(delta * order) / (order - 1));
  }
  return std::max(0.0, min);
}

}  // namespace

Accountant::Accountant() : divergences_(renyi_orders().size()), replaced_(renyi_orders().size()) {}

Accountant::Accountant(double sample_rate, double noise_multiplier, double replace_sensitivity) {
  const std::vector<double>& orders = renyi_orders();
  for (const double order : orders) {
    // Rounding must neither refund budget nor hide an order's cost.
    const double divergence = renyi_divergence(sample_rate, noise_multiplier, order);
    divergences_.push_back(std::isnan(divergence) ? kInfinity : std::max(divergence, 0.0));
  }
  for (size_t i = 0; i < orders.size(); ++i) {
    const double alpha = orders[i] / 2;
    if (alpha <= 1) {
      replaced_.push_back(0);  // not used
    } else if (sample_rate >= 1) {
      replaced_.push_back(divergences_[i] / 2 * std::max(2.0, replace_sensitivity * replace_sensitivity));
    } else {
      // To replace is to remove and to add. By the weak triangle inequality (Mironov 2017, Corollary 4), D(alpha) is at
      // most (alpha - 1/2) / (alpha - 1) D(2 alpha) + D(2 alpha - 1). Divergences grow with the order.
      const auto below = std::ranges::lower_bound(orders, orders[i] - 1 - 1e-9) - orders.begin();
      replaced_.push_back((alpha - 0.5) / (alpha - 1) * divergences_[i] + divergences_[below]);
    }
  }
}

Accountant& Accountant::compose(const Accountant& other, int64_t times) {
  for (size_t i = 0; times > 0 && i < divergences_.size(); ++i) {
    divergences_[i] += static_cast<double>(times) * other.divergences_[i];
    replaced_[i] += static_cast<double>(times) * other.replaced_[i];
  }
  return *this;
}

double Accountant::epsilon(double delta) const { return epsilon_from(divergences_, 1, delta); }

double Accountant::epsilon_replace(double delta) const { return epsilon_from(replaced_, 0.5, delta); }

int64_t Accountant::affordable_steps(const Accountant& step, const PrivacyBudget& budget) const {
  int64_t steps = 0;
  for (int64_t bit = int64_t{1} << 50; bit > 0; bit /= 2)
    if (Accountant(*this).compose(step, steps + bit).epsilon(budget.delta) <= budget.epsilon) steps += bit;
  return steps;
}

double default_delta(int64_t samples) { return samples < 100'000 ? 1e-5 : 0.5 / static_cast<double>(samples); }

double calibrate_noise(double epsilon, double delta, double sample_rate, int64_t steps, const Accountant& spent) {
  const auto suffices = [&](double noise) {
    return Accountant(spent).compose({sample_rate, noise}, steps).epsilon(delta) <= epsilon;
  };
  double low = 1e-3, high = 1e6;
  if (!suffices(high)) return kInfinity;
  while (high > 1.001 * low) {
    const double middle = std::sqrt(low * high);
    (suffices(middle) ? high : low) = middle;
  }
  return high;
}

}  // namespace agon
