#include "algorithms/summaries/denoising.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <map>

#include "algorithms/linalg/linalg.h"

namespace agon {
namespace {

using Eigen::ArrayXd, Eigen::MatrixXd, Eigen::VectorXd;
using linalg::matmul, linalg::matmul_tn;
using Wave = CosineBasis::Wave;

constexpr double kNegligible = 1e-100;

/// Returns the half octave of a wave's frequency.
int64_t band_of(const Wave& wave) { return std::ilogb(wave.frequency); }

/// Returns the largest eigenvalue of a symmetric matrix of noise: the edge of Wigner's semicircle.
double semicircle_edge(int64_t size, double error) { return 2 * std::sqrt(static_cast<double>(size)) * error; }

/// Keeps the eigenvalues of `noisy` beyond `edge`, shrunk for the least squared error (Gavish & Donoho 2017).
MatrixXd shrink_eigenvalues(const MatrixXd& noisy, double edge) {
  const linalg::Eigh eigen = linalg::eigh(noisy);
  const ArrayXd values = eigen.values;
  const VectorXd shrunk = values.sign() * (values.square() - edge * edge).max(0).sqrt();
  return matmul(eigen.vectors * shrunk.asDiagonal(), eigen.vectors.transpose());
}

/// Sorts entries into numbered bins by a key.
struct Bins {
  void add(const std::array<int64_t, 5>& key) {
    of.push_back(numbers.try_emplace(key, static_cast<int>(numbers.size())).first->second);
  }
  std::map<std::array<int64_t, 5>, int> numbers;
  std::vector<int> of;
};

/// Returns for each entry the sum of `values` over its bin.
ArrayXd bin_sums(const ArrayXd& values, const std::vector<int>& bins) {
  ArrayXd sums = ArrayXd::Zero(std::ranges::max(bins) + 1);
  for (int64_t i = 0; i < values.size(); ++i) sums[bins[i]] += values[i];
  return sums(bins);
}

ArrayXd bin_means(const ArrayXd& values, const std::vector<int>& bins) {
  return bin_sums(values, bins) / bin_sums(ArrayXd::Ones(values.size()), bins);
}

/// Returns the factors of a Wiener filter, for a signal with the variances `signal`, which may have come out negative.
ArrayXd wiener_gain(const ArrayXd& signal, double noise) {
  return (signal.max(0) + kNegligible) / (signal.max(0) + kNegligible + noise);
}

}  // namespace

MatrixXd denoise_means(const MatrixXd& means, const VectorXd& errors, const std::vector<Wave>& waves) {
  Bins bins;  // The mean of images that are symmetric on average has only even waves.
  for (const Wave& wave : waves) bins.add({band_of(wave) / 2, wave.i % 2, wave.j % 2, wave.c});
  const ArrayXd variances = errors.array().square();
  VectorXd weights = (variances + kNegligible).inverse();
  weights /= weights.sum();
  const ArrayXd common = matmul_tn(means, weights);
  const double common_noise = (weights.array().square() * variances).sum();
  const ArrayXd kept = common * wiener_gain(bin_means(common.square(), bins.of) - common_noise, common_noise);

  MatrixXd result = means.rowwise() - common.matrix().transpose();
  const ArrayXd between = matmul_tn(result.cwiseAbs2(), weights).array() - weights.dot(variances.matrix());
  const ArrayXd signal = (between.max(0) * bin_means(between, bins.of).max(0)).sqrt();
  for (int64_t y = 0; y < means.rows(); ++y)
    result.row(y) = kept + result.row(y).transpose().array() * wiener_gain(signal, variances[y]);
  return result;
}

CovarianceDenoiser::CovarianceDenoiser(const MatrixXd& covariance, const MatrixXd& between, double error,
                                       double class_error, const std::vector<Wave>& waves) {
  // Variances change slowly with the frequency.
  Bins bands;
  for (const Wave& wave : waves) bands.add({band_of(wave), wave.c});
  const ArrayXd noisy = covariance.diagonal(), sizes = bin_sums(ArrayXd::Ones(noisy.size()), bands.of);
  const ArrayXd smooth = bin_means(noisy, bands.of).max(error / 2 / sizes.sqrt()), rest = noisy - smooth;
  const double noise = 2 * error * error;
  const ArrayXd variances =
      (smooth + rest * wiener_gain(bin_means(rest.square(), bands.of) - noise, noise)).max(smooth / 5).max(1e-30);
  deviations_ = variances.sqrt();

  // If an image is a stationary texture times an envelope, then the correlation of two waves depends only on their
  // channels and on the difference of their indices, and is 0 unless that is small.
  constexpr int64_t kMaxDistance = 4, kMaxChannel = 8;
  Bins pairs;
  pairs.numbers[{-1}] = 0;
  for (const Wave& a : waves)
    for (const Wave& b : waves)
      if (const int64_t di = std::abs(a.i - b.i), dj = std::abs(a.j - b.j); std::max(di, dj) > kMaxDistance)
        pairs.of.push_back(0);
      else
        pairs.add({di, dj, std::min({a.c, b.c, kMaxChannel}), std::min(std::max(a.c, b.c), kMaxChannel),
                   std::max(band_of(a), band_of(b)) / 4});

  // Each bin gets its mean correlation, as far as that stands out from the noise. Of the rest, only a part of low rank
  // can be told from noise.
  const int64_t K = covariance.rows();
  common_ = variances.matrix().asDiagonal();
  const MatrixXd residual = covariance - common_, products = matmul(deviations_, deviations_.transpose());
  const ArrayXd scales = products.reshaped(), energy = bin_sums(scales.square(), pairs.of);
  const ArrayXd correlations = bin_sums(scales * residual.reshaped().array(), pairs.of) / energy;
  const ArrayXd kept = correlations * (1 - 2 * noise / energy / (correlations.square() + kNegligible)).max(0);
  for (int64_t at = 0; at < K * K; ++at)
    if (pairs.of[at] != 0) common_(at) += scales[at] * kept[at];
  common_ += shrink_eigenvalues(covariance - common_, 1.05 * semicircle_edge(K, error));

  constexpr int64_t kSubspace = 64;
  is_precise_ = semicircle_edge(kSubspace, class_error) < 0.006 * variances.sum();
  const linalg::Eigh total = linalg::eigh(common_ + between);
  subspace_ = total.vectors.rightCols(error > 0 ? std::min(K, is_precise_ ? 2 * kSubspace : kSubspace) : K);
}

MatrixXd CovarianceDenoiser::denoise(const MatrixXd& covariance, double error) const {
  // Classes differ mostly along the principal axes, which hold a small part of the noise. A threshold below its edge
  // also removes variance that only other classes have. Where the noise exceeds any plausible difference, little is
  // kept.
  const double plausible = 0.3 * deviations_.squaredNorm(), edge = semicircle_edge(subspace_.cols(), error);
  const MatrixXd difference = shrink_eigenvalues(matmul(matmul_tn(subspace_, covariance - common_), subspace_),
                                                 (is_precise_ ? 0.3 : 0.6) * edge);
  return common_ + matmul(matmul(subspace_, difference), subspace_.transpose()) / (1 + std::pow(edge / plausible, 2));
}

VectorXd CovarianceDenoiser::denoise_column(const VectorXd& covariances, double error) const {
  const ArrayXd variances = deviations_.array().square(), excess = covariances.array().square() - error * error;
  const ArrayXd typical = variances * (excess * variances).sum() / variances.square().sum();
  return covariances.array() * wiener_gain(typical.max(excess - 8 * error * error), error * error);
}

MatrixXd principal_axes(const MatrixXd& covariance, int64_t rank, double max_variance) {
  const linalg::Eigh eigen = linalg::eigh(covariance);
  VectorXd variances = eigen.values.cwiseMax(0);
  if (variances.sum() > max_variance) variances *= max_variance / variances.sum();
  const MatrixXd axes = eigen.vectors * variances.cwiseSqrt().asDiagonal();
  return axes.rightCols(rank).rowwise().reverse();
}

MatrixXd align_axes(const MatrixXd& axes, const MatrixXd& reference) {
  if (axes.cols() == 0) return axes;
  if (axes.cols() == axes.rows())
    return matmul(axes * (axes.colwise().norm().array() + kNegligible).inverse().matrix().asDiagonal(),
                  axes.transpose());
  return matmul(axes, linalg::nearest_orthogonal(matmul_tn(axes, reference)));
}

}  // namespace agon
