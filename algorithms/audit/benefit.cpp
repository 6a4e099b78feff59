#include "algorithms/audit/benefit.h"

#include <numeric>

#include "algorithms/metrics/student.h"

namespace agon {
namespace {

/// Returns the ratio of the totals of `sums` and `weights`, with its interval within [lowest, 1].
Proportion clustered_mean(const std::vector<double>& sums, const std::vector<double>& weights, double lowest) {
  const auto clusters = static_cast<double>(sums.size());
  const double total = std::accumulate(weights.begin(), weights.end(), 0.0);
  const double mean = std::accumulate(sums.begin(), sums.end(), 0.0) / total;
  if (clusters < 2) return {mean, lowest, 1};
  double variance = 0;
  for (size_t i = 0; i < sums.size(); ++i) variance += std::pow((sums[i] - mean * weights[i]) / total, 2);
  const double radius = student_radius(std::ssize(sums) - 1) * std::sqrt(variance * clusters / (clusters - 1));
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
