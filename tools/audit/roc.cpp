#include "tools/audit/roc.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <vector>

namespace agon {
namespace {

/// Holds the empirical distribution of weighted scores.
class ScoreDistribution {
 public:
  ScoreDistribution(std::span<const float> scores, std::span<const double> weights) {
    const double total = std::accumulate(weights.begin(), weights.end(), 0.);
    std::vector<std::pair<float, double>> sorted;
    for (size_t i = 0; i < scores.size(); ++i) sorted.emplace_back(scores[i], weights[i] / total);
    std::ranges::sort(sorted, std::greater<>());
    for (const auto& [score, weight] : sorted) {
      scores_.push_back(score);
      mass_.push_back(mass_.back() + weight);
      squared_weights_ += weight * weight;
    }
  }

  /// Returns the effective sample size (Kish 1965).
  double size() const { return 1 / squared_weights_; }
  /// Returns the fraction of the scores above `score`.
  double above(float score) const {
    return std::min(1., mass_[std::ranges::lower_bound(scores_, score, std::greater<>()) - scores_.begin()]);
  }
  /// Returns the fraction of the scores above `score`, plus half of those equal to it (DeLong's placement value).
  double placement(float score) const {
    return (above(score) + mass_[std::ranges::upper_bound(scores_, score, std::greater<>()) - scores_.begin()]) / 2;
  }
  /// Returns the lowest score with at most `fraction` >= 0 of the scores above it.
  float threshold(double fraction) const {
    constexpr double kRounding = 1e-9;
    return scores_[std::upper_bound(mass_.begin(), mass_.end() - 1, fraction + kRounding) - mass_.begin() - 1];
  }
  /// Returns these scores' term of DeLong's variance of the AUC. `mean` is the weighted mean of their placements in
  /// `other`.
  double placement_variance(const ScoreDistribution& other, double mean) const {
    double sum = 0;
    for (size_t i = 0; i < scores_.size(); ++i)
      sum += std::pow((mass_[i + 1] - mass_[i]) * (other.placement(scores_[i]) - mean), 2);
    return sum / (1 - squared_weights_);
  }

 private:
  std::vector<float> scores_;    // descending
  std::vector<double> mass_{0};  // mass_[i] is the weight of the first i scores
  double squared_weights_ = 0;
};

/// Returns the factor, at least 1, by which correlation within `groups` [scores] raises the variance of the mean
/// placement of `scores` in `other`. Groups count as fully correlated if they are too few to tell, or nothing varies.
double design_effect(std::span<const float> scores, std::span<const double> weights, std::span<const int32_t> groups,
                     const ScoreDistribution& other, double mean) {
  if (groups.empty()) return 1;
  std::map<int32_t, double> sums;
  double independent = 0, grouped = 0;
  for (size_t i = 0; i < scores.size(); ++i) {
    const double deviation = weights[i] * (other.placement(scores[i]) - mean);
    sums[groups[i]] += deviation;
    independent += deviation * deviation;
  }
  for (const auto& [group, sum] : sums) grouped += sum * sum;
  const auto n = static_cast<double>(scores.size()), count = static_cast<double>(sums.size());
  if (count < 2 || independent < 1e-20) return n / count;
  return std::max(1., grouped * count / (count - 1) / (independent * n / (n - 1)));
}

/// Returns the z for which a standard normal variable exceeds |z| with probability `alpha`, by bisection.
double two_sided_z(double alpha) {
  double z = 0;
  for (double step = 8; step > 1e-9; step /= 2)
    if (std::erfc((z + step) / std::sqrt(2.)) > alpha) z += step;
  return z;
}

}  // namespace

Roc compute_roc(std::span<const float> positives, std::span<const float> negatives, std::span<const double> weights,
                int64_t comparisons, const ScoreGroups& groups) {
  const std::vector<double> ones(positives.size(), 1);
  const ScoreDistribution positive(positives, ones);
  const ScoreDistribution negative(negatives, weights);
  const double z = two_sided_z(0.05 / static_cast<double>(comparisons));

  double auc = 0;
  for (const float score : positives) auc += (1 - negative.placement(score)) / static_cast<double>(positives.size());
  auc = std::clamp(auc, 0., 1.);
  const double positive_effect = design_effect(positives, ones, groups.positives, negative, 1 - auc);
  const double negative_effect = design_effect(negatives, weights, groups.negatives, positive, auc);
  const double positive_size = positive.size() / positive_effect, negative_size = negative.size() / negative_effect;
  const double variance = positive_effect * positive.placement_variance(negative, 1 - auc) +
                          negative_effect * negative.placement_variance(positive, auc);
  // `trials` is the size of a binomial sample with that variance, which the Wilson interval needs. If the scores are
  // separated or all equal, the estimated variance is 0, and the size of the smaller group is the conservative choice.
  const double trials = variance > 1e-20 ? auc * (1 - auc) / variance : std::min(positive_size, negative_size);

  // The threshold whose true FPR is kLowFpr has an observed FPR within `margin` of that.
  const double margin = z * std::sqrt(kLowFpr * (1 - kLowFpr) / negative_size);
  const auto tpr_at = [&](double fpr) {
    return Proportion::wilson(positive.above(negative.threshold(fpr)), positive_size, z);
  };
  return {.auc = Proportion::wilson(auc, trials, z),
          .tpr = {tpr_at(kLowFpr).value, margin > kLowFpr ? 0 : tpr_at(kLowFpr - margin).low,
                  tpr_at(kLowFpr + margin).high}};
}

}  // namespace agon
