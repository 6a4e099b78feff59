#include "algorithms/metrics/metrics.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <string_view>

#include "algorithms/linalg/linalg.h"
#include "engine/diverged.h"
#include "kernels/error.h"

namespace agon {
namespace {

using Matrix = Eigen::MatrixXd;  // one column per sample
using linalg::matmul_tn;

/// Validates `values` [count, width] and converts them to a matrix of doubles with one column for each sample. There
/// must be at least `min` samples. `what` names the values in error messages.
Matrix matrix(std::span<const float> values, int64_t count, int64_t width, int64_t min, std::string_view what) {
  if (count < min || width < 1)
    fail(ErrorCode::kUsage, "expected at least {} samples of {}, got {} of width {}", min, what, count, width);
  if (static_cast<int64_t>(values.size()) != count * width)
    fail(ErrorCode::kUsage, "expected {} x {} values of {}, got {}", count, width, what, values.size());
  for (int64_t i = 0; i < count * width; ++i)
    if (!std::isfinite(values[i]))
      throw Diverged("cannot compute scores: expected finite {} for sample {}, got {}; the generator may have diverged",
                     what, i / width, values[i]);
  return Eigen::Map<const Eigen::MatrixXf>(values.data(), width, count).cast<double>();
}

/// Returns the square roots of `eigenvalues`. Treats eigenvalues as small as the rounding error as 0, because the
/// square root would amplify that error.
Eigen::VectorXd root_of_spectrum(const Eigen::VectorXd& eigenvalues) {
  const double noise = std::numeric_limits<double>::epsilon() * static_cast<double>(eigenvalues.size()) *
                       eigenvalues.cwiseAbs().maxCoeff();
  return eigenvalues.unaryExpr([noise](double value) { return value > noise ? std::sqrt(value) : 0.0; });
}

/// Computes pairwise squared distances between `a` and `b` with a GEMM. That is fast, but has a rounding error of up to
/// `slack`. Use exact() where that error matters.
struct Distances {
  const Matrix &a, &b;
  const Eigen::VectorXd a_squares = a.colwise().squaredNorm(), b_squares = b.colwise().squaredNorm();
  const double slack = 1e-11 * (a_squares.maxCoeff() + b_squares.maxCoeff());

  double exact(int64_t i, int64_t j) const { return (a.col(i) - b.col(j)).squaredNorm(); }
  /// Calls visit(i, distances) for each column i of `a`, with its squared distances to all columns of `b`.
  template <class Visit>
  void for_each(Visit visit) const {
    constexpr int64_t kBlock = 256;
    Eigen::VectorXd distances;
    for (int64_t first = 0; first < a.cols(); first += kBlock) {
      const int64_t count = std::min(kBlock, a.cols() - first);
      const Matrix products = matmul_tn(b, a.middleCols(first, count));
      for (int64_t i = 0; i < count; ++i) {
        distances = b_squares.array() + a_squares[first + i] - 2 * products.col(i).array();
        visit(first + i, distances);
      }
    }
  }
};

/// Returns the squared distance from each sample to its k-th nearest neighbor.
std::vector<double> radii(const Matrix& points, int64_t k) {
  std::vector<double> result(points.cols()), nearest;
  const Distances distances{points, points};
  // The sample itself, at distance 0, comes first, so the k-th neighbor is at position k.
  const auto kth = [k](std::vector<double>& values) {
    std::nth_element(values.begin(), values.begin() + k, values.end());
    return values[k];
  };
  distances.for_each([&](int64_t i, const auto& approximate) {
    // Select candidates by their approximate distances, and then rank only those by their exact distances.
    nearest.assign(approximate.begin(), approximate.end());
    const double max = kth(nearest) + 2 * distances.slack;
    nearest.clear();
    for (int64_t j = 0; j < points.cols(); ++j)
      if (approximate[j] <= max) nearest.push_back(distances.exact(i, j));
    result[i] = kth(nearest);
  });
  return result;
}

/// Returns the sum over all pairs of the polynomial kernel (x.y / width + 1)^3.
double kernel_sum(const Matrix& a, const Matrix& b) {
  constexpr int64_t kBlock = 2048;  // the full kernel matrix could take many GB
  double sum = 0;
  for (int64_t i = 0; i < a.cols(); i += kBlock)
    for (int64_t j = 0; j < b.cols(); j += kBlock) {
      const Matrix products =
          matmul_tn(a.middleCols(i, std::min(kBlock, a.cols() - i)), b.middleCols(j, std::min(kBlock, b.cols() - j)));
      sum += (products.array() / static_cast<double>(a.rows()) + 1.0).cube().sum();
    }
  return sum;
}

/// Returns the mean of the kernel over pairs of distinct samples.
double kernel_mean_of_pairs(const Matrix& a) {
  const auto n = static_cast<double>(a.cols());
  const double self = (a.colwise().squaredNorm().array() / static_cast<double>(a.rows()) + 1.0).cube().sum();
  return (kernel_sum(a, a) - self) / (n * (n - 1));
}

}  // namespace

double mean_of(const std::vector<double>& values) {
  double sum = 0;
  for (const double value : values) sum += value - values.front();
  return values.front() + sum / static_cast<double>(values.size());
}

double stddev_of(const std::vector<double>& values) {
  double squares = 0;
  const double mean = mean_of(values);
  for (const double value : values) squares += (value - mean) * (value - mean);
  return values.size() > 1 ? std::sqrt(squares / static_cast<double>(values.size() - 1)) : 0;
}

double inception_score(std::span<const float> logits, int64_t count, int64_t classes) {
  const Matrix l = matrix(logits, count, classes, 1, "logits");
  // Compute log p with log-sum-exp, so that confident predictions give 0 * log 0 = 0.
  Matrix log_p(l.rows(), l.cols());
  for (int64_t i = 0; i < l.cols(); ++i) {
    const double top = l.col(i).maxCoeff();
    log_p.col(i) = (l.col(i).array() - top) - std::log((l.col(i).array() - top).exp().sum());
  }
  const Matrix p = log_p.array().exp();
  const Eigen::VectorXd q = p.rowwise().mean();
  double divergence = 0;
  for (int64_t i = 0; i < p.cols(); ++i)
    for (int64_t c = 0; c < p.rows(); ++c)
      if (p(c, i) > 0) divergence += p(c, i) * (log_p(c, i) - std::log(q(c)));
  return std::exp(divergence / static_cast<double>(p.cols()));
}

FeatureStatistics feature_statistics(std::span<const float> features, int64_t count, int64_t width) {
  Matrix x = matrix(features, count, width, 2, "features");
  const Eigen::VectorXd mean = x.rowwise().mean();
  x.colwise() -= mean;
  x /= std::sqrt(static_cast<double>(count - 1));
  // Now x x^T is the covariance. With more samples than features, replace x by a smaller, square factor. A Cholesky
  // factor is 10x faster to compute than a matrix square root.
  if (count > width) {
    x.transposeInPlace();
    const auto [factor, diagonal] = linalg::ldl(matmul_tn(x, x));
    x = factor * root_of_spectrum(diagonal).asDiagonal();
  }
  return {
      .count = count, .width = width, .mean = {mean.begin(), mean.end()}, .factor = {x.data(), x.data() + x.size()}};
}

std::vector<double> covariance_of(const FeatureStatistics& s) {
  const Matrix rows = Eigen::Map<const Matrix>(s.factor.data(), s.width, std::min(s.count, s.width)).transpose();
  const Matrix covariance = matmul_tn(rows, rows);
  return {covariance.data(), covariance.data() + covariance.size()};
}

FeatureStatistics statistics_from_moments(std::vector<double> mean, std::span<const double> covariance) {
  const int64_t width = std::ssize(mean);
  if (width < 1 || std::ssize(covariance) != width * width)
    fail(ErrorCode::kUsage, "expected a covariance of {0} x {0} values, got {1}", width, covariance.size());
  // Unlike a Cholesky factor, this root is stable if rounding has made a singular covariance indefinite.
  const auto [values, vectors] = linalg::eigh(Eigen::Map<const Matrix>(covariance.data(), width, width));
  const Matrix factor = vectors * root_of_spectrum(values).asDiagonal();
  return {width, width, std::move(mean), {factor.data(), factor.data() + factor.size()}};
}

double frechet_distance(const FeatureStatistics& a, const FeatureStatistics& b) {
  if (a.width != b.width || a.width < 1)
    fail(ErrorCode::kUsage, "expected feature statistics of equal width, got widths {} and {}", a.width, b.width);
  const Eigen::Map<const Eigen::VectorXd> mean_a(a.mean.data(), a.width), mean_b(b.mean.data(), b.width);
  const Matrix factor_a = Eigen::Map<const Matrix>(a.factor.data(), a.width, std::min(a.count, a.width)),
               factor_b = Eigen::Map<const Matrix>(b.factor.data(), b.width, std::min(b.count, b.width));
  if (!mean_a.allFinite() || !mean_b.allFinite() || !factor_a.allFinite() || !factor_b.allFinite())
    fail(ErrorCode::kRun, "cannot compute the Frechet distance: the feature statistics contain NaN or infinity");

  // For any factors A A^T = S1 and B B^T = S2, the eigenvalues of S1^1/2 S2 S1^1/2 equal those of (A^T B)^T (A^T B),
  // apart from zeros.
  Matrix mixed = matmul_tn(factor_a, factor_b);
  if (mixed.rows() < mixed.cols()) mixed.transposeInPlace();
  const double distance = (mean_a - mean_b).squaredNorm() + factor_a.squaredNorm() + factor_b.squaredNorm() -
                          2 * root_of_spectrum(linalg::eigvalsh(matmul_tn(mixed, mixed))).sum();
  return std::max(0.0, distance);  // rounding can make it slightly negative for equal sets
}

namespace {

double total(std::span<const int64_t> counts) {
  const auto sum = std::accumulate(counts.begin(), counts.end(), int64_t{0});
  if (sum < 1) fail(ErrorCode::kUsage, "expected at least one sample to compare class counts, got none");
  return static_cast<double>(sum);
}

}  // namespace

double total_variation(std::span<const int64_t> counts, std::span<const int64_t> reference) {
  if (counts.size() != reference.size() || counts.empty())
    fail(ErrorCode::kUsage, "expected histograms over the same classes, got {} and {} classes", counts.size(),
         reference.size());
  const double n = total(counts), m = total(reference);
  double sum = 0;
  for (size_t c = 0; c < counts.size(); ++c)
    sum += std::abs(static_cast<double>(counts[c]) / n - static_cast<double>(reference[c]) / m);
  return sum / 2;
}

double total_variation_stderr(std::span<const int64_t> counts, std::span<const int64_t> reference) {
  const double n = total(counts), m = total(reference);
  double mean = 0, square = 0;  // first two moments of one reference sample's influence on the distance, +-1/2
  for (size_t c = 0; c < counts.size(); ++c) {
    const double frequency = static_cast<double>(reference[c]) / m;
    const double excess = frequency - static_cast<double>(counts[c]) / n;
    const double derivative = excess == 0 ? 0 : std::copysign(0.5, excess);
    mean += frequency * derivative;
    square += frequency * derivative * derivative;
  }
  return std::sqrt((square - mean * mean) / m);
}

double kernel_distance(std::span<const float> a, int64_t count_a, std::span<const float> b, int64_t count_b,
                       int64_t width) {
  const Matrix x = matrix(a, count_a, width, 2, "features"), y = matrix(b, count_b, width, 2, "features");
  const double mixed = kernel_sum(x, y) / (static_cast<double>(count_a) * static_cast<double>(count_b));
  return kernel_mean_of_pairs(x) + kernel_mean_of_pairs(y) - 2 * mixed;
}

PrecisionRecall precision_recall(std::span<const float> real, int64_t count_real, std::span<const float> generated,
                                 int64_t count_generated, int64_t width, int64_t k) {
  if (k < 1) fail(ErrorCode::kUsage, "expected at least 1 nearest neighbor, got {}", k);
  const Matrix x = matrix(real, count_real, width, k + 1, "features");
  const Matrix y = matrix(generated, count_generated, width, k + 1, "features");
  const std::vector<double> real_radii = radii(x, k), generated_radii = radii(y, k);
  // Each sample has a ball that reaches to its k-th nearest neighbor in its own set.
  int64_t recalled = 0;                       // real samples inside a generated ball
  int64_t covered = 0;                        // real balls that contain a generated sample
  int64_t balls = 0;                          // pairs of a real ball and a generated sample inside it
  std::vector<bool> inside(count_generated);  // whether each generated sample is inside a real ball
  const Distances distances{x, y};
  distances.for_each([&](int64_t i, const auto& approximate) {
    // Computes the exact distance only if the approximate one is too close to `radius` to decide.
    const auto within = [&](int64_t j, double radius) {
      return approximate[j] <= radius + distances.slack &&
             (approximate[j] < radius - distances.slack || distances.exact(i, j) <= radius);
    };
    bool is_covered = false;
    bool is_recalled = false;
    for (int64_t j = 0; j < count_generated; ++j) {
      is_recalled = is_recalled || within(j, generated_radii[j]);
      if (!within(j, real_radii[i])) continue;
      inside[j] = true;
      is_covered = true;
      ++balls;
    }
    covered += is_covered;
    recalled += is_recalled;
  });
  const auto precise = std::count(inside.begin(), inside.end(), true);
  const auto n = static_cast<double>(count_real), m = static_cast<double>(count_generated);
  return {.precision = static_cast<double>(precise) / m,
          .recall = static_cast<double>(recalled) / n,
          .density = static_cast<double>(balls) / (static_cast<double>(k) * m),
          .coverage = static_cast<double>(covered) / n};
}

ModeCoverage mode_coverage(std::span<const float> points, int64_t count, std::span<const float> centers, int64_t modes,
                           int64_t width, double spread) {
  const Matrix x = matrix(points, count, width, 1, "points"), c = matrix(centers, modes, width, 1, "centers");
  if (!(spread > 0)) fail(ErrorCode::kUsage, "expected a positive standard deviation of the modes, got {}", spread);
  std::vector<bool> covered(modes);
  int64_t good = 0;
  for (int64_t i = 0; i < count; ++i) {
    Eigen::Index nearest = 0;
    const double distance = (c.colwise() - x.col(i)).colwise().squaredNorm().minCoeff(&nearest);
    if (distance > 9 * spread * spread) continue;  // farther than 3 standard deviations (distance is squared)
    covered[nearest] = true;
    ++good;
  }
  return {.covered = std::count(covered.begin(), covered.end(), true),
          .modes = modes,
          .high_quality = static_cast<double>(good) / static_cast<double>(count)};
}

}  // namespace agon
