#pragma once

#include <Eigen/Core>
#include <span>
#include <vector>

#include "algorithms/mean_embedding/features.h"

namespace agon {

/// Projects samples on their lowest spatial frequencies, by an orthonormal discrete cosine transform (DCT-II). The
/// transform also runs across the channels of the image, but not across those of its mask.
class CosineBasis {
 public:
  using Matrix = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;
  /// Describes one basis function.
  struct Wave {
    int64_t i, j, c;   ///< indices along the height, the width and the channels
    double frequency;  ///< 1 + the squared number of half cycles along the longer side
  };

  /// Selects the `spec.frequencies` lowest waves; there must be that many.
  explicit CosineBasis(const FeatureSpec& spec);

  /// Returns the waves [K].
  const std::vector<Wave>& waves() const { return waves_; }
  /// Returns the weight with which project() multiplies coefficient `k`.
  float weight(int64_t k) const { return weights_[k]; }
  /// Maps x [H, W, C] to its weighted coefficients [K]. A mask's background counts as 0.
  Eigen::VectorXf project(std::span<const float> x) const;
  /// Returns the sample [H, W C] that has the weighted coefficients `z` [K] and no others.
  Matrix reconstruct(const Eigen::VectorXf& z) const;

 private:
  const Shape sample_;
  std::vector<Wave> waves_;
  Matrix vertical_;            // [vertical frequencies, H]
  Matrix horizontal_;          // [K, W C]
  Eigen::VectorXf weights_;    // [K]
  Eigen::RowVectorXf origin_;  // [W C]
};

}  // namespace agon
