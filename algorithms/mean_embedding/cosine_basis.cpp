#include "algorithms/mean_embedding/cosine_basis.h"

#include <algorithm>
#include <cmath>
#include <numbers>

#include "algorithms/linalg/linalg.h"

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

}  // namespace agon
