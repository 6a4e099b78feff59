#include <algorithm>
#include <cmath>
#include <numbers>
#include <optional>

#include "algorithms/linalg/linalg.h"
#include "algorithms/summaries/denoising.h"
#include "algorithms/summaries/summary_loss.h"
#include "engine/random.h"

namespace agon {
namespace {

using Eigen::MatrixXd, Eigen::VectorXd, Eigen::VectorXf;
using linalg::matmul, linalg::matmul_tn;

constexpr double kOffset = FeatureSpec::kOffset;

/// Returns the symmetric matrix [size, size] whose lower triangle Embedding::embed() has written to `values`.
MatrixXd from_triangle(const double* values, int64_t size) {
  MatrixXd matrix(size, size);
  for (int64_t i = 0; i < size; ++i)
    for (int64_t j = 0; j <= i; ++j) matrix(i, j) = matrix(j, i) = *values++ / (i == j ? 1 : std::numbers::sqrt2);
  return matrix;
}

/// Zeros all of the principal `axes` after the first ones that together have the `variance`.
void keep_variance(MatrixXd& axes, double variance) {
  for (auto axis : axes.colwise()) {
    if (variance <= 0) axis.setZero();
    variance -= axis.squaredNorm();
  }
}

class GaussianLoss final : public SummaryLoss {
 public:
  GaussianLoss(const FeatureSpec& spec, int64_t latents, bool ends_in_tanh)
      : spec_(spec),
        K_(spec.frequencies),
        A_(spec.attributes),
        dimension_(spec.dimension()),
        rank_(std::min(K_, latents)),
        ends_in_tanh_(ends_in_tanh) {}

  double embed_flops() const override { return transform_flops() + 4 * static_cast<double>(spec_.size() - 1); }
  double loss_flops() const override { return transform_flops() + 2 * static_cast<double>(K_ * (rank_ + A_)); }

  void set_target(const std::map<std::string, FeatureMeans>& statistics) override {
    const FeatureMeans &first = statistics.at("mean"), &pooled = statistics.at("pooled_second_moment");
    const auto classes = std::ssize(first.counts);
    const VectorXd errors = VectorXd::Map(first.errors.data(), classes);
    VectorXd shares = VectorXd::Map(first.counts.data(), classes);
    shares /= shares.sum();
    MatrixXd means = MatrixXd::Map(first.means.data(), dimension_, classes).transpose();
    means.middleCols(1, K_) = denoise_means(means.middleCols(1, K_), errors, basis().waves());
    const double common_offset = shares.dot(means.col(0));

    // The second moment of all classes is known twice, unless there are too many classes to send theirs.
    const auto by_class = statistics.find("second_moment");
    MatrixXd within = from_triangle(pooled.means.data(), dimension_);
    double variance = std::pow(pooled.errors.front(), 2);
    if (by_class != statistics.end() && variance > 0) {
      const FeatureMeans& second = by_class->second;
      const VectorXd sum = matmul(MatrixXd::Map(second.means.data(), spec_.triangle(), classes), shares);
      const double other = shares.cwiseProduct(VectorXd::Map(second.errors.data(), classes)).squaredNorm();
      within += variance / (variance + other) * (from_triangle(sum.data(), dimension_) - within);
      variance *= other / (variance + other);
    }
    within -= matmul_tn(shares.asDiagonal() * means, means);
    const double error = std::sqrt(variance / 2);
    const MatrixXd centered = (means.rowwise() - matmul_tn(shares, means).row(0)).middleCols(1, K_);
    const double class_error =
        by_class == statistics.end()
            ? INFINITY
            : shares.dot(VectorXd::Map(by_class->second.errors.data(), classes)) / std::numbers::sqrt2;
    const CovarianceDenoiser denoiser(within.block(1, 1, K_, K_), matmul_tn(shares.asDiagonal() * centered, centered),
                                      error, class_error, basis().waves());

    // The coefficients depend on the attributes by one linear regression for all classes.
    MatrixXd cross(K_, A_), among = within.bottomRightCorner(A_, A_);
    for (int64_t a = 0; a < A_; ++a)
      cross.col(a) = denoiser.denoise_column(within.col(1 + K_ + a).segment(1, K_), error);
    const VectorXd attribute_variances = among.diagonal().cwiseMax(0);
    if (A_ > 0) among = [root = principal_axes(among, A_)] { return matmul(root, root.transpose()); }();
    among.diagonal().array() +=
        2 * std::sqrt(static_cast<double>(A_)) * error + 1e-3 * attribute_variances.array() + 1e-12;
    const MatrixXd slopes = A_ > 0 ? matmul(cross, linalg::inverse_spd(among)) : cross;
    const MatrixXd explained = matmul(slopes, cross.transpose());

    // The mean and the variance of a unit vector add up to 1.
    const double max_variance = std::max(1 - shares.dot(means.rowwise().squaredNorm()), std::min(0.1, 50 * error));
    const MatrixXd common_axes = principal_axes(denoiser.common() - explained, rank_, max_variance);
    gaussians_.clear();
    components_.clear();
    for (int64_t y = 0; y < classes; ++y) {
      MatrixXd axes = common_axes;
      if (by_class != statistics.end()) {
        const MatrixXd own = from_triangle(&by_class->second.means[y * spec_.triangle()], dimension_) -
                             matmul_tn(means.row(y), means.row(y));
        const MatrixXd covariance =
            denoiser.denoise(own.block(1, 1, K_, K_), by_class->second.errors[y] / std::numbers::sqrt2);
        axes = principal_axes(covariance - explained, rank_,
                              std::max(1 - means.row(y).squaredNorm(), std::min(max_variance, 10 * errors[y])));
        // The minor axes add only grain to an image. Under more noise, that hides the noise in the class means.
        if (denoiser.is_precise() && is_image()) keep_variance(axes, 0.8 * (covariance - explained).trace());
        // A latent variable that means the same in all classes is easier to learn.
        axes = align_axes(axes, common_axes);
      }
      // The constant entry tells by how much the normalization has scaled the samples of the class.
      const double trust = 1 / (1 + std::pow(errors[y] / (0.1 * common_offset + 1e-9), 2));
      const double scale = kOffset / std::max({std::lerp(common_offset, means(y, 0), trust), 2 * errors[y], 1e-9});
      const VectorXd attributes = scale / spec_.attribute_weight() * means.row(y).tail(A_).transpose();
      Gaussian& gaussian = gaussians_.emplace_back(Gaussian{
          (scale * means.row(y).segment(1, K_).transpose() - spec_.attribute_weight() * matmul(slopes, attributes))
              .cast<float>(),
          (scale * axes).cast<float>(), (spec_.attribute_weight() * slopes).cast<float>()});
      calibrate_masks(gaussian, (scale * means.row(y).segment(1, K_).transpose()).cast<float>(), scale * errors[y]);
      if (A_ == 0) continue;
      const VectorXd deviations = scale / spec_.attribute_weight() * attribute_variances.cwiseSqrt();
      components_.push_back({static_cast<int32_t>(y),
                             first.counts[y],
                             {attributes.begin(), attributes.end()},
                             {deviations.begin(), deviations.end()}});
    }
  }

  std::vector<AnnotationInfo::Component> attributes() const override { return components_; }

  float add_gradient(const Generated& batch, std::span<float> gradient) override {
    constexpr float kMaxTarget = 0.998f;  // within a quarter of a gray level of 1, but with a finite logit
    constexpr float kMaskSharpness = 2;
    const int64_t B = std::ssize(batch.labels), D = spec_.sample.size(), latents = std::ssize(batch.latents) / B;
    float total = 0;
    for (int64_t i = 0; i < B; ++i) {
      const Gaussian& gaussian = gaussians_[batch.labels[i]];
      CosineBasis::Matrix sample =
          basis().reconstruct(gaussian.mean + gaussian.axes * VectorXf::Map(batch.latents.data() + i * latents, rank_) +
                              gaussian.slopes * VectorXf::Map(batch.attributes.data() + i * A_, A_));
      for (int64_t c = 0; c < spec_.mask_channels; ++c) {
        auto mask = mask_of(sample, c);
        if (std::isinf(gaussian.thresholds[c]))
          mask = -1;
        else
          mask = kMaskSharpness * (mask - gaussian.thresholds[c]);
      }
      Eigen::Map<Eigen::ArrayXf> target(sample.data(), D);
      if (ends_in_tanh_) target = target.max(-kMaxTarget).min(kMaxTarget);
      const Eigen::Map<const Eigen::ArrayXf> x(&batch.samples[i * D], D);
      target = x - target;
      total += target.square().mean();
      // Cancels the derivative of tanh. With the plain squared error, pixels that are mostly black stay black.
      if (ends_in_tanh_) target /= (1 - x.square()).max(1e-7f);
      Eigen::ArrayXf::Map(&gradient[i * D], D) += target;
    }
    return total / static_cast<float>(B);
  }

 private:
  /// Holds the distribution of the coefficients in one class: mean + axes z + slopes attributes.
  struct Gaussian {
    VectorXf mean;                       // [K]
    Eigen::MatrixXf axes;                // [K, rank]
    Eigen::MatrixXf slopes;              // [K, A]
    std::vector<float> thresholds = {};  // [mask channels], above which a pixel is in the mask
  };

  bool is_image() const { return std::min(spec_.sample.height, spec_.sample.width) >= 8; }

  /// Returns the basis, computed on first use because a dry run does not need it.
  const CosineBasis& basis() { return basis_ ? *basis_ : basis_.emplace(spec_); }

  double transform_flops() const {
    const Shape& sample = spec_.sample;
    const double rows = std::min(static_cast<double>(sample.height), std::sqrt(static_cast<double>(K_)));
    return 2 * std::round(rows * static_cast<double>(sample.size())) +
           2 * static_cast<double>(K_ * sample.width * sample.channels);
  }

  /// Returns the pixels [H W] of mask channel `c` in `sample`.
  Eigen::Map<Eigen::ArrayXf, 0, Eigen::InnerStride<>> mask_of(CosineBasis::Matrix& sample, int64_t c) const {
    const auto [H, W, C] = spec_.sample;
    return {sample.data() + C - spec_.mask_channels + c, H * W, Eigen::InnerStride<>(C)};
  }

  /// Sets the thresholds so that the masks cover as much as the `mean` coefficients say, which have the noise `error`.
  /// A Gaussian with the mean and the variance of a small structure would hardly ever reach 0.
  void calibrate_masks(Gaussian& gaussian, const VectorXf& mean, double error) {
    constexpr int kSamples = 64;
    const auto [H, W, C] = spec_.sample;
    const int64_t step = 1 + H * W / 4096;
    for (int64_t c = 0; c < spec_.mask_channels; ++c) {
      const std::vector<CosineBasis::Wave>& waves = basis().waves();
      const int64_t k = std::ranges::find(waves, C - spec_.mask_channels + c, &CosineBasis::Wave::c) - waves.begin();
      const double area =
          k < K_ ? (mean[k] - 2 * error) / basis().weight(k) / 2 / std::sqrt(static_cast<double>(H * W)) : 0;
      HostRandom random(0, RandomStream::kAlgorithm);
      std::vector<float> values;
      for (int i = 0; i < kSamples; ++i) {
        VectorXf z(rank_);
        for (float& value : z) value = static_cast<float>(random.normal());
        CosineBasis::Matrix sample = basis().reconstruct(mean + gaussian.axes * z);
        for (int64_t pixel = i % step; pixel < H * W; pixel += step) values.push_back(mask_of(sample, c)[pixel]);
      }
      const auto covered = static_cast<int64_t>(std::clamp(area, 0.0, 0.999) * static_cast<double>(values.size()));
      std::ranges::nth_element(values, values.begin() + covered, std::greater<>());
      gaussian.thresholds.push_back(covered > 0 ? values[covered] : INFINITY);
    }
  }

  const FeatureSpec spec_;
  const int64_t K_, A_;
  const int64_t dimension_;  // of u
  const int64_t rank_;
  const bool ends_in_tanh_;
  std::optional<CosineBasis> basis_;
  std::vector<Gaussian> gaussians_;                    // [classes]
  std::vector<AnnotationInfo::Component> components_;  // [classes]
};

}  // namespace

std::vector<float> mean_image(const FeatureSpec& spec, std::span<const float> sum) {
  const CosineBasis::Matrix image =
      CosineBasis(spec).reconstruct(VectorXf::Map(&sum[1], spec.frequencies) * (kOffset / std::max(sum[0], 1e-3f)));
  return {image.data(), image.data() + image.size()};
}

std::unique_ptr<SummaryLoss> gaussian_loss(const FeatureSpec& spec, int64_t latents, bool ends_in_tanh) {
  return std::make_unique<GaussianLoss>(spec, latents, ends_in_tanh);
}

}  // namespace agon
