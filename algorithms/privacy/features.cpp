#include "algorithms/privacy/features.h"

#include <algorithm>
#include <cmath>
#include <numbers>

#include "engine/random.h"

namespace agon {
namespace {

Eigen::RowVectorXf cosine(int64_t index, int64_t size) {
  Eigen::RowVectorXf wave(size);
  for (int64_t t = 0; t < size; ++t)
    wave[t] = static_cast<float>(std::cos(std::numbers::pi * (static_cast<double>(t) + 0.5) *
                                          static_cast<double>(index) / static_cast<double>(size)));
  return wave.normalized();
}

}  // namespace

double FeatureSpec::attribute_weight() const {
  return kOffset / std::sqrt(static_cast<double>(std::max<int64_t>(1, attributes)));
}

CosineBasis::CosineBasis(const FeatureSpec& spec) : sample_(spec.sample), weights_(spec.frequencies) {
  const auto [H, W, C] = sample_;
  const int64_t K = spec.frequencies, colors = C - spec.mask_channels;
  const auto cycles = [side = static_cast<double>(std::max(H, W))](int64_t index, int64_t size) {
    return static_cast<double>(index) * side / static_cast<double>(size);
  };
  // A wave ranks after all that have no higher index, so it needs (c + 1) (i + 1) (j + 1) <= K.
  for (int64_t c = 0; c < C; ++c)
    for (int64_t i = 0, room = K / (c < colors ? c + 1 : 1); i < std::min(H, room); ++i)
      for (int64_t j = 0; j < std::min(W, room / (i + 1)); ++j)
        waves_.push_back({i, j, c, 1 + cycles(i, H) * cycles(i, H) + cycles(j, W) * cycles(j, W)});
  // Chroma has half the resolution, as in JPEG.
  std::ranges::stable_sort(waves_, {}, [&](const Wave& w) { return w.frequency * (w.c > 0 && w.c < colors ? 4 : 1); });
  waves_.resize(K);

  vertical_.resize(std::ranges::max(waves_, {}, &Wave::i).i + 1, H);
  for (int64_t i = 0; i < vertical_.rows(); ++i) vertical_.row(i) = cosine(i, H);
  horizontal_.resize(K, W * C);
  for (int64_t k = 0; k < K; ++k) {
    const Wave& wave = waves_[k];
    Eigen::RowVectorXf channels = Eigen::RowVectorXf::Unit(C, wave.c);
    if (wave.c < colors) channels.head(colors) = cosine(wave.c, colors);
    Eigen::Map<Matrix>(horizontal_.row(k).data(), W, C) =
        linalg::matmul_f32(Matrix(cosine(wave.j, W).transpose()), channels);
    // Amplitudes fall with the frequency. Undoing most of that spreads the signal evenly over the noisy features.
    weights_[k] = static_cast<float>(std::pow(wave.frequency, 0.375));
  }
  weights_ /= std::sqrt(weights_.squaredNorm() / static_cast<float>(K) * static_cast<float>(sample_.size()));
  constexpr float kChromaGain = 4;  // Colors vary less than brightness, but tell as much.
  for (int64_t k = 0; colors == 3 && k < K; ++k)
    if (waves_[k].c == 1 || waves_[k].c == 2) weights_[k] *= kChromaGain;
  origin_ =
      Eigen::RowVectorXf::NullaryExpr(W * C, [colors, C = C](int64_t at) { return at % C < colors ? 0.f : -1.f; });
}

Eigen::VectorXf CosineBasis::project(std::span<const float> x) const {
  const Matrix partial =
      linalg::matmul_f32(vertical_, Matrix::Map(x.data(), sample_.height, origin_.size()).rowwise() - origin_);
  Eigen::VectorXf z(weights_.size());
  for (int64_t k = 0; k < z.size(); ++k) z[k] = weights_[k] * partial.row(waves_[k].i).dot(horizontal_.row(k));
  return z;
}

CosineBasis::Matrix CosineBasis::reconstruct(const Eigen::VectorXf& z) const {
  Matrix partial = Matrix::Zero(vertical_.rows(), horizontal_.cols());
  for (int64_t k = 0; k < z.size(); ++k) partial.row(waves_[k].i) += z[k] / weights_[k] * horizontal_.row(k);
  Matrix x = linalg::matmul_f32(vertical_.transpose(), partial);
  x.rowwise() += origin_;
  return x;
}

FourierBasis::FourierBasis(const FeatureSpec& spec) : frequencies(spec.frequencies, spec.sample.size()) {
  // The length scale of Harder et al. for MNIST, in proportion to the distance between samples. Points can have
  // structure at much smaller scales, so their kernel is a sum over several octaves.
  const double length = 0.73 * std::sqrt(static_cast<double>(spec.sample.size()));
  const int64_t octaves = spec.sample.flat() ? 6 : 1;
  HostRandom random(spec.seed, RandomStream::kAlgorithm, kServerRandomId);
  for (int64_t f = 0; f < spec.frequencies; ++f)
    for (float& value : frequencies.row(f))
      value = static_cast<float>(std::ldexp(random.normal() / length, static_cast<int>(f % octaves)));
}

linalg::RowMatrixXf FourierBasis::project(const linalg::RowsView& samples) const {
  const linalg::RowMatrixXf phases = linalg::matmul_nt_f32(samples, frequencies);
  linalg::RowMatrixXf phi(phases.rows(), 2 * phases.cols());
  phi << phases.array().cos(), phases.array().sin();
  return phi / std::sqrt(static_cast<float>(phases.cols()));
}

Embedding::Embedding(const FeatureSpec& spec) : spec_(spec) {
  if (spec.is_fourier)
    fourier_.emplace(spec);
  else
    cosines_.emplace(spec);
}

void Embedding::embed(std::span<const float> x, std::span<const float> attributes, std::span<double> features) const {
  using Eigen::VectorXd;
  features[0] = 1;
  if (fourier_) {
    Eigen::RowVectorXd::Map(&features[1], 2 * spec_.frequencies) =
        fourier_->project(linalg::RowMatrixXf::Map(x.data(), 1, std::ssize(x))).cast<double>();
    return;
  }
  Eigen::Map<VectorXd> u(&features[1], spec_.dimension());
  u << FeatureSpec::kOffset, cosines_->project(x).cast<double>(),
      spec_.attribute_weight() * Eigen::VectorXf::Map(attributes.data(), spec_.attributes).cast<double>();
  u.normalize();
  // The off-diagonal entries of the triangle stand for two, so they are multiplied by sqrt(2).
  for (int64_t i = 0, at = 1 + u.size(); i < u.size(); at += ++i) {
    VectorXd::Map(&features[at], i) = std::numbers::sqrt2 * u[i] * u.head(i);
    features[at + i] = u[i] * u[i];
  }
}

}  // namespace agon
