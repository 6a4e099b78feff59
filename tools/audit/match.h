#pragma once

#include <cstdint>

namespace agon {

/// Marks an image as a near-duplicate of a training image if Match::ratio is below it.
constexpr float kDuplicateRatio = 0.25f;

/// Describes the training image that a query image resembles most, after alignment.
struct Match {
  int32_t index = 0;  ///< into the training set
  /// Measures the residual after alignment, relative to the training image's norm: 0 for a copy, and at most 1.
  float distance = 1;
  float ratio = 1;           ///< `distance` divided by the mean of those of the next four matches, in [0, 1]
  bool exact = false;        ///< no pixel differs by more than one level, apart from mirroring and inversion
  bool in_features = false;  ///< found by FeatureSearch
  bool in_part = false;      ///< found by CoveredSearch, which has its own `ratio` and measures no `distance`
};

}  // namespace agon
