#pragma once

// GAN metrics as pure functions of host arrays, computed in double precision. Matrices are row-major with one row per
// sample. The functions throw Error(kUsage) for mismatched sizes and Error(kRun) for NaN or infinite input.

#include <cstdint>
#include <span>
#include <vector>

namespace agon {

/// Returns the mean of `values`, which must not be empty. If all values are equal, the mean has no rounding error, so
/// that stddev_of() returns exactly 0.
double mean_of(const std::vector<double>& values);
/// Returns the sample standard deviation (divisor n - 1), or 0 for a single value.
double stddev_of(const std::vector<double>& values);

/// Computes the Inception score (Salimans et al. 2016, section 4) of `logits` [count, classes] in a single split:
/// exp(mean KL(p || q)), where p = softmax(logits) and q is the mean of p. Ranges from 1 to `classes` (confident
/// predictions, all classes equally frequent). With an MNIST classifier it is called the MNIST score.
double inception_score(std::span<const float> logits, int64_t count, int64_t classes);

/// Holds the mean and covariance of a set of feature vectors.
struct FeatureStatistics {
  int64_t count = 0;           ///< number of samples
  int64_t width = 0;           ///< features per sample
  std::vector<double> mean;    ///< [width]
  std::vector<double> factor;  ///< [min(count, width), width]; factor^T factor is the covariance (divisor count - 1)
};
/// Computes the statistics of `features` [count, width], with count >= 2.
FeatureStatistics feature_statistics(std::span<const float> features, int64_t count, int64_t width);
/// Returns the covariance [width, width] of `statistics`.
std::vector<double> covariance_of(const FeatureStatistics& statistics);
/// Returns the statistics with this `mean` [width] and symmetric `covariance` [width, width]. The number of samples is
/// unknown, so `count` is set to `width`.
FeatureStatistics statistics_from_moments(std::vector<double> mean, std::span<const double> covariance);

/// Computes the Frechet distance between two Gaussians, as in FID (Heusel et al. 2017, equation 6):
/// |m1 - m2|^2 + tr(S1 + S2 - 2 (S1^1/2 S2 S1^1/2)^1/2). The covariances may be rank-deficient.
double frechet_distance(const FeatureStatistics& a, const FeatureStatistics& b);

/// Computes the total variation distance between two class histograms [classes], from 0 (equal frequencies) to 1.
double total_variation(std::span<const int64_t> counts, std::span<const int64_t> reference);
/// Estimates the standard error of total_variation() due to the sampling of `reference`, by the delta method.
double total_variation_stderr(std::span<const int64_t> counts, std::span<const int64_t> reference);

/// Computes the KID (Binkowski et al. 2018) of `a` [count_a, width] and `b` [count_b, width]: the unbiased squared MMD
/// with the kernel (x.y / width + 1)^3. Near 0, and possibly negative, for samples of the same distribution.
double kernel_distance(std::span<const float> a, int64_t count_a, std::span<const float> b, int64_t count_b,
                       int64_t width);

/// Holds precision and recall (Kynkaanniemi et al. 2019), and density and coverage (Naeem et al. 2020). Each set's
/// manifold is approximated by balls that reach from every sample to its k-th nearest neighbor.
struct PrecisionRecall {
  double precision = 0;  ///< fraction of generated samples inside a real ball
  double recall = 0;     ///< fraction of real samples inside a generated ball
  double density = 0;    ///< mean number of real balls that contain a generated sample, divided by k; may exceed 1
  double coverage = 0;   ///< fraction of real balls that contain a generated sample
};
/// Computes precision, recall, density and coverage of `real` [count_real, width] and `generated` [count_generated,
/// width], with counts > k.
PrecisionRecall precision_recall(std::span<const float> real, int64_t count_real, std::span<const float> generated,
                                 int64_t count_generated, int64_t width, int64_t k = 5);

/// Describes how well samples cover a mixture of Gaussians, as in VEEGAN (Srivastava et al. 2017, section 5.1). A
/// sample within 3 standard deviations of its nearest center is of high quality and covers that mode.
struct ModeCoverage {
  int64_t covered = 0;      ///< number of modes covered
  int64_t modes = 0;        ///< number of modes
  double high_quality = 0;  ///< fraction of the samples
};
/// Computes the coverage by `points` [count, width] of `centers` [modes, width] with standard deviation `spread`.
ModeCoverage mode_coverage(std::span<const float> points, int64_t count, std::span<const float> centers, int64_t modes,
                           int64_t width, double spread);

}  // namespace agon
