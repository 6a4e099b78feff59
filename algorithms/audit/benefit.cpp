#include "algorithms/audit/benefit.h"

#include <numeric>

namespace agon {
namespace {

/// Returns the quantile 0.975 of Student's t distribution, within 0.3% (Abramowitz & Stegun 1964, 26.7.5).
double student_quantile(double freedom) {
  constexpr double kFirst[] = {12.706, 4.303, 3.182, 2.776};
  return freedom < 5 ? kFirst[static_cast<int>(freedom) - 1]
                     : 1.959964 + 2.3723 / freedom + 2.8225 / std::pow(freedom, 2) + 2.5558 / std::pow(freedom, 3);
}

/// Returns the ratio of the totals of `sums` and `weights`, with its interval within [lowest, 1].
Proportion clustered_mean(const std::vector<double>& sums, const std::vector<double>& weights, double lowest) {
  const auto clusters = static_cast<double>(sums.size());
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  const double mean = std::accumulate(sums.begin(), sums.end(), 0.0) / total;
  if (clusters < 2) return {mean, lowest, 1};
  double variance = 0;
  for (size_t i = 0; i < sums.size(); ++i) variance += std::pow((sums[i] - mean * weights[i]) / total, 2);
  const double radius = student_quantile(clusters - 1) * std::sqrt(variance * clusters / (clusters - 1));
  return {mean, std::max(lowest, mean - radius), std::min(1.0, mean + radius)};
}

}  // namespace

Proportion PatientScores::mean() const { return clustered_mean(sums, weights, 0); }

Proportion PatientScores::gain_over(const PatientScores& other) const {
  std::vector<double> differences = sums;
  for (size_t i = 0; i < sums.size(); ++i) differences[i] -= other.sums[i];
  return clustered_mean(differences, weights, -1);
}

std::vector<int32_t> half_and_half(const std::vector<int32_t>& own, const std::vector<int32_t>& samples) {
  std::vector<int32_t> both;
  for (size_t i = 0; i < std::max(own.size(), samples.size()); ++i)
    both.insert(both.end(), {own[i % own.size()], samples[i % samples.size()]});
  return both;
}

}  // namespace agon
