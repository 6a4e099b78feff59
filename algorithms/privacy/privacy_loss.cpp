#include "algorithms/privacy/privacy_loss.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <complex>
#include <memory>
#include <numbers>
#include <tuple>
#include <unsupported/Eigen/FFT>
#include <vector>

namespace agon {
namespace {

/// Returns the probability that a standard normal number exceeds `z`.
double upper_tail(double z) { return std::erfc(z / std::numbers::sqrt2) / 2; }

/// Returns the exact epsilon of a Gaussian mechanism (Balle & Wang 2018, Theorem 8).
double gaussian_epsilon(double shift, double delta) {
  const auto delta_at = [&](double epsilon) {
    const double near = epsilon / shift - shift / 2, far = near + shift;
    // Where the tail would underflow, a lower bound on Mills' ratio takes its place.
    const double overlap = far < 30 ? std::exp(epsilon) * upper_tail(far)
                                    : std::exp(-near * near / 2) / std::sqrt(2 * std::numbers::pi) / (far + 1 / far);
    return upper_tail(near) - overlap;
  };
  if (shift == 0 || delta_at(0) <= delta) return 0;
  double low = 0, high = shift * (shift / 2 + 40);
  for (int halving = 0; halving < 60; ++halving) {
    const double middle = (low + high) / 2;
    (delta_at(middle) <= delta ? high : low) = middle;
  }
  return high;
}

/// Holds the distribution N(sign Binomial(count, rate), stddev^2).
struct BinomialMixture {
  struct Component {
    double mean, weight, log_weight;
  };

  BinomialMixture(int64_t count, double rate, double deviation, double sign) : stddev(deviation) {
    constexpr double kMinLogWeight = -150;
    const auto n = static_cast<double>(count);
    for (double i = rate < 1 ? 0 : n; i <= n; ++i) {
      const double log_weight = rate < 1 ? std::lgamma(n + 1) - std::lgamma(i + 1) - std::lgamma(n - i + 1) +
                                               i * std::log(rate) + (n - i) * std::log1p(-rate)
                                         : 0;
      if (log_weight > kMinLogWeight) components.push_back({sign * i, std::exp(log_weight), log_weight});
    }
  }

  /// Returns the log of the density over that of N(0, stddev^2) at `x`, and its derivative.
  std::pair<double, double> log_ratio(double x) const {
    const auto exponent = [&](const Component& c) {
      return c.log_weight + c.mean * (x - c.mean / 2) / (stddev * stddev);
    };
    const double largest = exponent(std::ranges::max(components, {}, exponent));
    double sum = 0, moment = 0;
    for (const Component& component : components) {
      const double term = std::exp(exponent(component) - largest);
      sum += term;
      moment += term * component.mean;
    }
    return {largest + std::log(sum), moment / sum / (stddev * stddev)};
  }

  /// Returns the probability of the interval from `from` to `to`.
  double mass(double from, double to) const {
    double sum = 0;
    for (const Component& component : components) {
      const double a = (from - component.mean) / stddev, b = (to - component.mean) / stddev;
      sum += component.weight * (a > 0 ? upper_tail(a) - upper_tail(b) : upper_tail(-b) - upper_tail(-a));
    }
    return sum;
  }

  double stddev;
  std::vector<Component> components;
};

/// Holds the privacy loss log(P(x) / Q(x)) of a GaussianPair, which rises with x.
struct PrivacyLoss {
  /// Chooses the range of x, above which P has a mass of about `tail`.
  PrivacyLoss(const GaussianPair& pair, double tail)
      : P(pair.removed, pair.sample_rate, pair.stddev, 1),
        Q(pair.added, pair.sample_rate, pair.stddev, -1),
        low(P.components.front().mean - 6 * pair.stddev),
        high(low) {
    for (const auto& [mean, weight, log_weight] : P.components)
      if (weight > tail) high = std::max(high, mean + pair.stddev * std::sqrt(2 * (log_weight - std::log(tail))));
  }

  double at(double x) const { return P.log_ratio(x).first - Q.log_ratio(x).first; }

  /// Returns the x in [from, high] that has `loss`, by Newton's method with bisection as a fallback.
  double inverse(double loss, double from) const {
    double x = from, to = high;
    for (int iteration = 0; iteration < 200; ++iteration) {
      const auto [p, dp] = P.log_ratio(x);
      const auto [q, dq] = Q.log_ratio(x);
      const double error = p - q - loss;
      if (std::abs(error) < 1e-11 * (1 + std::abs(loss))) break;
      (error < 0 ? from : to) = x;
      x -= error / (dp - dq);
      if (!(x > from && x < to)) x = (from + to) / 2;
    }
    return x;
  }

  /// Returns the variance under P, roughly.
  double variance() const {
    double mean = 0, square = 0;
    for (const auto& component : P.components)
      for (int z = -6; z <= 6 && component.weight > 1e-9; ++z) {
        const double weight = component.weight * std::exp(-z * z / 2.0) / std::sqrt(2 * std::numbers::pi);
        const double loss = at(component.mean + z * P.stddev);
        mean += weight * loss;
        square += weight * loss * loss;
      }
    return std::max(0.0, square - mean * mean);
  }

  BinomialMixture P, Q;
  double low, high;
};

/// Holds a PLD on the multiples of an interval.
struct DiscreteLoss {
  static constexpr int kTilts = 28;
  /// Returns the exponent of a Chernoff bound, per interval.
  static double tilt(int index) { return std::ldexp(8.0, -index); }

  /// Divides the mass between two grid points among them so that both P and Q keep it, which can only raise delta
  /// ("connect the dots"; Doroshenko et al. 2022).
  DiscreteLoss(const PrivacyLoss& loss, double interval)
      : first(std::floor(loss.at(loss.low) / interval) * interval), infinite(loss.P.mass(loss.high, INFINITY)) {
    const int64_t cells = std::max<int64_t>(1, std::llround(std::ceil((loss.at(loss.high) - first) / interval)));
    masses.resize(cells + 1);
    masses[1] = loss.P.mass(-INFINITY, loss.low);
    double from = loss.low;
    for (int64_t i = 0; i < cells; ++i) {
      const double left = first + static_cast<double>(i) * interval;
      const double to = i + 1 < cells ? loss.inverse(left + interval, from) : loss.high;
      const double p = std::max(0.0, loss.P.mass(from, to)), q = loss.Q.mass(from, to);
      const double right = q > 1e-290 ? std::clamp((p - q * std::exp(left)) / -std::expm1(-interval), 0.0, p) : p;
      masses[i] += p - right;
      masses[i + 1] += right;
      from = to;
    }
    for (int k = 0; k < kTilts; ++k) {  // by Horner's scheme, from the end that has the largest factor
      const double decay = std::exp(-tilt(k));
      double up = 0, down = 0;
      for (int64_t i = 0; i <= cells; ++i) {
        up = up * decay + masses[i] + 1e-200;
        down = down * decay + masses[cells - i] + 1e-200;
      }
      log_moments[k] = {std::log(up) + tilt(k) * static_cast<double>(cells), std::log(down)};
    }
  }

  double first;     // the loss of masses[0]
  double infinite;  // the probability of an unbounded loss
  std::vector<double> masses;
  std::array<std::pair<double, double>, kTilts> log_moments;  // of the index, for plus and minus each tilt
};

/// Returns the discretized loss of `pair`. Searches ask for the same few again and again.
std::shared_ptr<const DiscreteLoss> discretize(const GaussianPair& pair, double interval, double tail) {
  thread_local std::map<std::tuple<GaussianPair, double, double>, std::shared_ptr<const DiscreteLoss>> recent;
  if (recent.size() > 64) recent.clear();
  std::shared_ptr<const DiscreteLoss>& loss = recent[{pair, interval, tail}];
  if (!loss) loss = std::make_shared<DiscreteLoss>(PrivacyLoss(pair, tail), interval);
  return loss;
}

std::complex<double> integer_power(std::complex<double> base, int64_t exponent) {
  std::complex<double> result = 1;
  for (; exponent > 0; exponent /= 2, base *= base)
    if (exponent % 2) result *= base;
  return result;
}

/// Holds a sum of independent DiscreteLosses. An index stands for the loss `first` + index times the interval.
struct ComposedLoss {
  ComposedLoss(const std::map<GaussianPair, int64_t>& pairs, double interval, double tail) {
    for (const auto& [pair, count] : pairs) {
      const DiscreteLoss& loss = *terms.emplace_back(discretize(pair, interval, tail), count).first;
      const auto times = static_cast<double>(count);
      first += times * loss.first;
      last_index += times * static_cast<double>(loss.masses.size() - 1);
      infinite += times * loss.infinite;
      steps += times;
    }
  }

  /// Returns the indices below and above which the mass is at most `tail`, by Chernoff bounds.
  std::pair<double, double> range(double tail) const {
    double low = 0, high = last_index;
    for (int k = 0; k < DiscreteLoss::kTilts; ++k) {
      double up = -std::log(tail), down = up;
      for (const auto& [loss, count] : terms) {
        up += static_cast<double>(count) * loss->log_moments[k].first;
        down += static_cast<double>(count) * loss->log_moments[k].second;
      }
      low = std::max(low, std::floor(-down / DiscreteLoss::tilt(k)));
      high = std::min(high, std::ceil(up / DiscreteLoss::tilt(k)));
    }
    return {low, high};
  }

  /// Returns the masses [size] of the indices modulo `size`, by the convolution theorem.
  std::vector<double> masses(int64_t size) const {
    thread_local Eigen::FFT<double> fft;  // keeps its twiddle factors
    fft.SetFlag(Eigen::FFT<double>::HalfSpectrum);
    std::vector<std::complex<double>> product(size / 2 + 1, 1), spectrum(product.size());
    std::vector<double> values;
    for (const auto& [loss, count] : terms) {
      values.assign(size, 0);
      for (size_t i = 0; i < loss->masses.size(); ++i) values[i % size] += loss->masses[i];
      fft.fwd(spectrum.data(), values.data(), size);
      const auto times = static_cast<double>(count);
      const double negligible = std::exp(-120 / times);
      for (size_t i = 0; i < product.size(); ++i)
        product[i] *= std::norm(spectrum[i]) < negligible ? 0 : integer_power(spectrum[i], count);
    }
    fft.inv(values.data(), product.data(), size);
    return values;
  }

  std::vector<std::pair<std::shared_ptr<const DiscreteLoss>, int64_t>> terms;
  double first = 0, last_index = 0, infinite = 0, steps = 0;
};

/// Returns a grid interval that adds less than 0.5% to the mean and the variance of the composed loss. It is a multiple
/// of dp-accounting's, whose bound is therefore never the looser one.
double choose_interval(const std::map<GaussianPair, int64_t>& pairs, double tail) {
  constexpr double kMinInterval = 1e-4, kMaxCells = 1 << 15;
  double variance = 0, steps = 0, widest = 0;
  for (const auto& [pair, count] : pairs) {
    const PrivacyLoss loss(pair, tail);
    variance += static_cast<double>(count) * loss.variance();
    steps += static_cast<double>(count);
    widest = std::max(widest, loss.at(loss.high) - loss.at(loss.low));
  }
  const double deviation = std::sqrt(variance / steps), fine = std::min(deviation, std::sqrt(deviation)) / 8;
  double interval = kMinInterval;
  while (2 * interval <= fine || widest > kMaxCells * interval) interval *= 2;
  return interval;
}

/// Implements composed_epsilon().
double compose_by_fft(std::map<GaussianPair, int64_t> pairs, double shift, double delta) {
  constexpr double kMaxSize = 1 << 19, kMaxShift = 1e6;
  if (shift > kMaxShift || std::ranges::any_of(pairs, [](const auto& one) { return one.first.stddev < 1 / kMaxShift; }))
    return INFINITY;
  if (pairs.empty()) return gaussian_epsilon(shift, delta);
  if (shift > 0) ++pairs[{1, 1 / shift, 1, 0}];
  const double step_tail = 1e-15 * delta, tail = 1e-5 * delta;
  for (double interval = choose_interval(pairs, step_tail);; interval *= 2) {
    const ComposedLoss sum(pairs, interval, step_tail);
    if (!(sum.infinite < delta / 2) || !std::isfinite(interval)) return INFINITY;
    const auto [low, high] = sum.range(tail);
    if (high - low >= kMaxSize) continue;
    const auto loss_at = [&](double index) { return std::max(0.0, sum.first + index * interval); };
    const auto size = static_cast<int64_t>(std::bit_ceil(static_cast<uint64_t>(std::max(0.0, high - low) + 8)));
    const double chernoff = loss_at(sum.range(delta - sum.infinite).second);
    const double rounding = 2e-16 * (static_cast<double>(size) + sum.steps),
                 left = delta - sum.infinite - tail - rounding;
    if (left <= 0) return chernoff;

    // Between two grid points, delta is above - exp(epsilon - loss) discounted, with sums over the higher losses.
    const std::vector<double> masses = sum.masses(size);
    const double decay = std::exp(-interval);
    double above = 0, discounted = 0;
    for (auto index = static_cast<int64_t>(high); index >= static_cast<int64_t>(low); --index) {
      const double mass = std::max(0.0, masses[index % size]);
      above += mass;
      discounted = discounted * decay + mass;
      if (above - discounted * decay > left)
        return std::min(chernoff,
                        loss_at(static_cast<double>(index) + std::log((above - left) / discounted) / interval));
    }
    return std::min(chernoff, loss_at(low));
  }
}

}  // namespace

double composed_epsilon(std::map<GaussianPair, int64_t> pairs, double shift, double delta) {
  // A site asks for the same epsilon for its budget, its run and its log, and often for several workers.
  thread_local std::map<std::tuple<std::map<GaussianPair, int64_t>, double, double>, double> recent;
  if (recent.size() > 256) recent.clear();
  const auto known = recent.find({pairs, shift, delta});
  return known != recent.end() ? known->second : recent[{pairs, shift, delta}] = compose_by_fft(pairs, shift, delta);
}

}  // namespace agon
