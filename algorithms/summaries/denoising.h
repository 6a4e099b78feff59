// Empirical Bayes estimates of the moments of DCT coefficients, from noisy ones. Each estimates the strength of the
// signal among entries that are alike, and keeps of each entry as much as that justifies. Without noise, none changes
// anything.
#pragma once

#include <Eigen/Core>
#include <cmath>
#include <vector>

#include "algorithms/privacy/features.h"

namespace agon {

/// Returns the denoised class means [classes, K], given the standard deviation `errors` [classes] of their noise.
Eigen::MatrixXd denoise_means(const Eigen::MatrixXd& means, const Eigen::VectorXd& errors,
                              const std::vector<CosineBasis::Wave>& waves);

/// Denoises the covariance [K, K] within classes, and how single classes differ from it. All `error`s are the standard
/// deviation of the noise in an off-diagonal entry.
class CovarianceDenoiser {
 public:
  /// Denoises the `covariance` within classes. `between` is that of their means, and `class_error` the error
  /// of a class of average size.
  CovarianceDenoiser(const Eigen::MatrixXd& covariance, const Eigen::MatrixXd& between, double error,
                     double class_error, const std::vector<CosineBasis::Wave>& waves);

  /// Returns the covariance within classes.
  const Eigen::MatrixXd& common() const { return common_; }
  /// Returns whether the noise is so small that the principal axes of each class are known.
  bool is_precise() const { return is_precise_; }
  /// Returns the denoised `covariance` of one class.
  Eigen::MatrixXd denoise(const Eigen::MatrixXd& covariance, double error) const;
  /// Returns the denoised covariances [K] of the coefficients with another variable.
  Eigen::VectorXd denoise_column(const Eigen::VectorXd& covariances, double error) const;

 private:
  Eigen::VectorXd deviations_;  // [K]
  Eigen::MatrixXd common_;
  Eigen::MatrixXd subspace_;  // [K, rank], the principal axes of all classes together
  bool is_precise_ = false;
};

/// Returns the `rank` principal axes [K, rank] of `covariance` times their standard deviations, largest first.
/// Scales them down if the positive eigenvalues add up to more than `max_variance`.
Eigen::MatrixXd principal_axes(const Eigen::MatrixXd& covariance, int64_t rank, double max_variance = INFINITY);

/// Returns the result of principal_axes() times the rotation that brings it closest to `reference` (orthogonal
/// Procrustes). At full rank, that is the identity, and the result is the symmetric square root of the covariance.
Eigen::MatrixXd align_axes(const Eigen::MatrixXd& axes, const Eigen::MatrixXd& reference);

}  // namespace agon
