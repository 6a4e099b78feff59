// The features of one sample, whose sums make up a summary. They depend on that sample and on public settings alone.
#pragma once

#include <optional>
#include <span>
#include <vector>

#include "algorithms/linalg/linalg.h"
#include "algorithms/privacy/request.h"

namespace agon {

/// Projects samples on their lowest spatial frequencies, by an orthonormal discrete cosine transform (DCT-II). The
/// transform also runs across the channels of the image, but not across those of its mask.
class CosineBasis {
 public:
  using Matrix = linalg::RowMatrixXf;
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

/// Computes random Fourier features of a Gaussian kernel (Rahimi & Recht 2007).
struct FourierBasis {
  /// Draws the frequencies from `spec.seed`.
  explicit FourierBasis(const FeatureSpec& spec);
  /// Maps samples [B, H W C] to their features [B, 2 K], the cosines and then the sines.
  linalg::RowMatrixXf project(const linalg::RowsView& samples) const;

  linalg::RowMatrixXf frequencies;  ///< [K, H W C]
};

/// Maps samples to the features that a FeatureSpec describes.
class Embedding {
 public:
  /// Computes the basis.
  explicit Embedding(const FeatureSpec& spec);

  /// Computes the features of one sample, in blocks of unit L2 norm: a 1, and then either the Fourier features, or the
  /// unit vector u along a constant, the DCT coefficients and the attributes, and the lower triangle of u u^T.
  /// Thread-safe.
  ///   x [H, W, C] in [-1, 1]   attributes [A], normalized   features [FeatureSpec::size()]
  void embed(std::span<const float> x, std::span<const float> attributes, std::span<double> features) const;

 private:
  const FeatureSpec spec_;
  std::optional<CosineBasis> cosines_;
  std::optional<FourierBasis> fourier_;
};

}  // namespace agon
