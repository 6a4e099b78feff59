#include "algorithms/mean_embedding/features.h"

#include <Eigen/Eigenvalues>
#include <algorithm>
#include <cmath>
#include <map>
#include <numbers>
#include <optional>

#include "engine/random.h"

namespace agon {
namespace {

using Matrix = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;

Eigen::Map<const Matrix> as_rows(std::span<const float> values, int64_t rows) {
  return {values.data(), rows, std::ssize(values) / rows};
}

class FourierFeatures final : public FeatureMap {
 public:
  FourierFeatures(const Shape& sample, int64_t frequencies, uint64_t seed)
      : sample_(sample), count_(frequencies), seed_(seed) {}

  int64_t size() const override { return 2 * count_; }
  double embed_flops() const override { return 2.0 * static_cast<double>(count_ * sample_.size()); }
  double loss_flops() const override { return 2 * embed_flops(); }

  void embed(std::span<const float> x, std::span<double> features) override {
    const Eigen::VectorXf phases = frequencies() * as_rows(x, 1).row(0).transpose();
    Eigen::Map<Eigen::RowVectorXd>(features.data(), size()) = features_of(phases.transpose()).cast<double>();
  }

  void set_target(const std::vector<double>& means, const std::vector<double>& noise) override {
    means_ = as_rows(std::vector<float>(means.begin(), means.end()), std::ssize(noise));
  }

  float loss(const Generated& batch, std::span<float> gradient) override {
    const int64_t B = std::ssize(batch.labels);
    const Matrix phi = features_of(as_rows(batch.samples, B) * frequencies().transpose());
    std::map<int32_t, std::vector<int64_t>> classes;
    for (int64_t i = 0; i < B; ++i) classes[batch.labels[i]].push_back(i);
    Matrix dphases(B, count_);
    float total = 0;
    for (const auto& [y, members] : classes) {
      const Eigen::RowVectorXf sum = phi(members, Eigen::all).colwise().sum();
      const auto others = static_cast<float>(members.size() - 1);
      for (const int64_t i : members) {
        // Leaving sample i out of the mean removes the bias toward too little variety.
        const Eigen::RowVectorXf error =
            (others > 0 ? Eigen::RowVectorXf((sum - phi.row(i)) / others) : sum) - means_.row(y);
        total += error.dot(phi.row(i) - means_.row(y));
        dphases.row(i) = 2 * (error.tail(count_).cwiseProduct(phi.row(i).head(count_)) -
                              error.head(count_).cwiseProduct(phi.row(i).tail(count_)));
      }
    }
    Eigen::Map<Matrix>(gradient.data(), B, sample_.size()) = dphases * frequencies();
    return total / static_cast<float>(B);
  }

 private:
  /// Returns [count, H W C], drawn on first use because a dry run does not need them.
  const Matrix& frequencies() {
    if (frequencies_.size() > 0) return frequencies_;
    // The length scale of Harder et al. for MNIST, in proportion to the distance between samples. Points can have
    // structure at much smaller scales, so their kernel is a sum over several octaves.
    const double length = 0.73 * std::sqrt(static_cast<double>(sample_.size()));
    const int64_t octaves = sample_.flat() ? 6 : 1;
    HostRandom random(seed_, RandomStream::kAlgorithm, kServerRandomId);
    frequencies_.resize(count_, sample_.size());
    for (int64_t f = 0; f < count_; ++f)
      for (float& value : frequencies_.row(f))
        value = static_cast<float>(std::ldexp(random.normal() / length, static_cast<int>(f % octaves)));
    return frequencies_;
  }

  /// Maps phases [B, count] to features [B, 2 count].
  Matrix features_of(const Matrix& phases) const {
    Matrix phi(phases.rows(), size());
    phi << phases.array().cos(), phases.array().sin();
    return phi / std::sqrt(static_cast<float>(count_));
  }

  const Shape sample_;
  const int64_t count_;
  const uint64_t seed_;
  Matrix frequencies_;
  Matrix means_;  // [classes, 2 count]
};

/// Projects samples on their lowest spatial frequencies, by an orthonormal discrete cosine transform (DCT-II).
class LowFrequencies {
 public:
  LowFrequencies(const Shape& sample, int64_t count) : sample_(sample), weights_(count) {
    struct Coefficient {
      double rank, frequency;
      int64_t i, j, c;
    };
    const auto [H, W, C] = sample;
    const auto cycles = [side = static_cast<double>(std::max(H, W))](int64_t index, int64_t size) {
      return static_cast<double>(index) * side / static_cast<double>(size);
    };
    std::vector<Coefficient> all;
    // A coefficient ranks after all that have no higher index, so it needs (c + 1) (i + 1) (j + 1) <= count.
    for (int64_t c = 0; c < std::min(C, count); ++c)
      for (int64_t i = 0; i < std::min(H, count / (c + 1)); ++i)
        for (int64_t j = 0; j < std::min(W, count / (c + 1) / (i + 1)); ++j) {
          const double frequency = 1 + cycles(i, H) * cycles(i, H) + cycles(j, W) * cycles(j, W);
          all.push_back(
              {frequency * (c > 0 ? 4 : 1), frequency, i, j, c});  // chroma has half the resolution, as in JPEG
        }
    std::ranges::stable_sort(all, {}, &Coefficient::rank);
    all.resize(count);

    vertical_.resize(std::ranges::max(all, {}, &Coefficient::i).i + 1, H);
    for (int64_t i = 0; i < vertical_.rows(); ++i) vertical_.row(i) = cosine(i, H);
    horizontal_.resize(count, W * C);
    for (int64_t k = 0; k < count; ++k) {
      rows_.push_back(all[k].i);
      Eigen::Map<Matrix>(horizontal_.row(k).data(), W, C) = cosine(all[k].j, W).transpose() * cosine(all[k].c, C);
      // Amplitudes fall with the frequency. Undoing most of that spreads the signal evenly over the noisy features.
      weights_[k] = static_cast<float>(std::pow(all[k].frequency, 0.375));
    }
    weights_ /= std::sqrt(weights_.squaredNorm() / static_cast<float>(count) * static_cast<float>(sample.size()));
  }

  /// Maps x [H, W, C] to its weighted coefficients [count].
  Eigen::VectorXf project(std::span<const float> x) const {
    const Matrix partial = vertical_ * as_rows(x, sample_.height);
    Eigen::VectorXf z(weights_.size());
    for (int64_t k = 0; k < z.size(); ++k) z[k] = weights_[k] * partial.row(rows_[k]).dot(horizontal_.row(k));
    return z;
  }

  /// Returns the sample [H, W C] that has the weighted coefficients `z` and no others.
  Matrix reconstruct(const Eigen::VectorXf& z) const {
    Matrix partial = Matrix::Zero(vertical_.rows(), horizontal_.cols());
    for (int64_t k = 0; k < z.size(); ++k) partial.row(rows_[k]) += z[k] / weights_[k] * horizontal_.row(k);
    return vertical_.transpose() * partial;
  }

 private:
  static Eigen::RowVectorXf cosine(int64_t index, int64_t size) {
    Eigen::RowVectorXf wave(size);
    for (int64_t t = 0; t < size; ++t)
      wave[t] = static_cast<float>(std::cos(std::numbers::pi * (static_cast<double>(t) + 0.5) *
                                            static_cast<double>(index) / static_cast<double>(size)));
    return wave.normalized();
  }

  const Shape sample_;
  Matrix vertical_;            // [vertical frequencies, H]
  Matrix horizontal_;          // [count, W C]
  std::vector<int64_t> rows_;  // [count], into vertical_
  Eigen::VectorXf weights_;    // [count]
};

class QuadraticFeatures final : public FeatureMap {
 public:
  QuadraticFeatures(const Shape& sample, int64_t coefficients, bool ends_in_tanh)
      : sample_(sample), k_(std::min(coefficients, sample.size())), ends_in_tanh_(ends_in_tanh) {}

  int64_t size() const override { return (k_ + 1) * (k_ + 2) / 2; }
  bool has_nonnegative_kernel() const override { return true; }  // it is (u . v)^2
  double embed_flops() const override { return transform_flops() + 2 * static_cast<double>(size()); }
  double loss_flops() const override { return transform_flops() + 2 * static_cast<double>(k_ * k_); }

  /// Writes the lower triangle of u u^T for the unit vector u along (kOffset, z). Its off-diagonal entries stand for
  /// two, so they are multiplied by sqrt(2).
  void embed(std::span<const float> x, std::span<double> features) override {
    Eigen::VectorXd u(k_ + 1);
    u << kOffset, basis().project(x).cast<double>();
    u.normalize();
    for (int64_t i = 0, at = 0; i <= k_; at += ++i) {
      Eigen::Map<Eigen::VectorXd>(&features[at], i) = std::numbers::sqrt2 * u[i] * u.head(i);
      features[at + i] = u[i] * u[i];
    }
  }

  void set_target(const std::vector<double>& means, const std::vector<double>& noise) override {
    gaussians_.clear();
    for (size_t y = 0; y < noise.size(); ++y) gaussians_.push_back(estimate(&means[y * size()], noise[y]));
  }

  float loss(const Generated& batch, std::span<float> gradient) override {
    constexpr float kMaxTarget = 0.998f;  // within a quarter of a gray level of 1, but with a finite logit
    const int64_t B = std::ssize(batch.labels), D = sample_.size();
    const auto latents = as_rows(batch.latents, B);
    const int64_t rank = std::min<int64_t>(k_, latents.cols());
    float total = 0;
    for (int64_t i = 0; i < B; ++i) {
      const Gaussian& gaussian = gaussians_[batch.labels[i]];
      Matrix target =
          basis().reconstruct(gaussian.mean + gaussian.axes.leftCols(rank) * latents.row(i).head(rank).transpose());
      if (ends_in_tanh_) target = target.cwiseMax(-kMaxTarget).cwiseMin(kMaxTarget);
      const Eigen::Map<const Eigen::ArrayXf> x(&batch.samples[i * D], D);
      Eigen::Map<Eigen::ArrayXf> dx(&gradient[i * D], D);
      dx = x - Eigen::Map<const Eigen::ArrayXf>(target.data(), D);
      total += dx.square().mean();
      // Cancels the derivative of tanh. With the plain squared error, pixels that are mostly black stay black.
      if (ends_in_tanh_) dx /= (1 - x.square()).max(1e-7f);
    }
    return total / static_cast<float>(B);
  }

 private:
  static constexpr double kOffset = 0.2;  // about half the norm of a typical z
  static constexpr double kSpread = 1.2;  // makes up for the variance of the components that are left out

  struct Gaussian {
    Eigen::VectorXf mean;  // [k]
    Eigen::MatrixXf axes;  // [k, k]: the principal axes times their standard deviations, largest first
  };

  /// Returns the basis, computed on first use because a dry run does not need it.
  const LowFrequencies& basis() { return basis_ ? *basis_ : basis_.emplace(sample_, k_); }

  double transform_flops() const {
    const double rows = std::min(static_cast<double>(sample_.height), std::sqrt(static_cast<double>(k_)));
    return 2 * std::round(rows * static_cast<double>(sample_.size())) +
           2 * static_cast<double>(k_ * sample_.width * sample_.channels);
  }

  /// Returns the distribution of z that follows from the mean features of a class, whose errors have the standard
  /// deviation `noise`.
  Gaussian estimate(const double* features, double noise) const {
    Eigen::MatrixXd moments(k_ + 1, k_ + 1);
    for (int64_t i = 0; i <= k_; ++i)
      for (int64_t j = 0; j <= i; ++j) moments(i, j) = moments(j, i) = *features++ / (i == j ? 1 : std::numbers::sqrt2);
    const double mass = std::max({moments(0, 0), 3 * noise, 1e-9});
    moments /= mass;
    const Eigen::VectorXd mean = moments.col(0).tail(k_);
    const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> covariance(moments.bottomRightCorner(k_, k_) -
                                                                    mean * mean.transpose());
    // Noise alone has eigenvalues up to this edge (Wigner's semicircle law). The shrinkage removes them.
    const double edge = std::sqrt(2 * static_cast<double>(k_)) * noise / mass;
    const Eigen::VectorXd variances = (covariance.eigenvalues().array().max(edge).square() - edge * edge).max(0).sqrt();
    const Eigen::MatrixXd axes = covariance.eigenvectors() * variances.cwiseSqrt().asDiagonal();
    return {(kOffset * mean).cast<float>(), (kOffset * kSpread * axes.rowwise().reverse()).cast<float>()};
  }

  const Shape sample_;
  const int64_t k_;
  const bool ends_in_tanh_;
  std::optional<LowFrequencies> basis_;
  std::vector<Gaussian> gaussians_;  // [classes]
};

}  // namespace

std::unique_ptr<FeatureMap> fourier_features(const Shape& sample, int64_t frequencies, uint64_t seed) {
  return std::make_unique<FourierFeatures>(sample, frequencies, seed);
}

std::unique_ptr<FeatureMap> quadratic_features(const Shape& sample, int64_t coefficients, bool ends_in_tanh) {
  return std::make_unique<QuadraticFeatures>(sample, coefficients, ends_in_tanh);
}

}  // namespace agon
