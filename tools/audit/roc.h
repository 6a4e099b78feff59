#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "tools/audit/proportion.h"

namespace agon {

/// Sets the operating point of Roc::tpr (Carlini et al. 2022).
constexpr double kLowFpr = 0.01;

/// Summarizes the receiver operating characteristic (ROC) of a score that should be higher for positives.
struct Roc {
  Proportion auc;  ///< area under the curve: the probability that a positive scores above a negative; chance is 0.5
  Proportion tpr;  ///< highest true-positive rate at a false-positive rate of at most kLowFpr; chance is kLowFpr
};

/// Says which scores belong together, such as those of one patient. An empty list stands for independent scores.
struct ScoreGroups {
  std::vector<int32_t> positives;  ///< [m], or empty
  std::vector<int32_t> negatives;  ///< [n], or empty
};

/// Computes the ROC of the scores `positives` [m] and `negatives` [n], with m, n >= 2. `weights` [n] are the negatives'
/// sample weights, as in scikit-learn. Ties count half toward the AUC.
///
/// The AUC has a Wilson interval with the variance of DeLong et al. (1988). The interval of the TPR also covers the
/// uncertainty of the threshold, and starts at 0 with fewer than 381 negatives. The intervals of `comparisons` such
/// calls hold simultaneously at 95% (Bonferroni). They are widened as far as the scores within `groups` are correlated.
Roc compute_roc(std::span<const float> positives, std::span<const float> negatives, std::span<const double> weights,
                int64_t comparisons = 1, const ScoreGroups& groups = {});

}  // namespace agon
