// The feature maps whose loss is the maximum mean discrepancy.
#include "algorithms/mean_embedding/features.h"

#include <algorithm>
#include <cmath>
#include <optional>

#include "algorithms/core/model_utils.h"
#include "algorithms/linalg/linalg.h"
#include "engine/nn/batched_model.h"
#include "engine/random.h"

namespace agon {
namespace {

using Matrix = linalg::RowMatrixXf;

Eigen::Map<const Matrix> as_rows(std::span<const float> values, int64_t rows) {
  return {values.data(), rows, std::ssize(values) / rows};
}

/// Returns the class means [classes, F], each shrunk toward the mean of all classes (James & Stein 1961).
Matrix denoised_means(const FeatureMeans& noisy) {
  Matrix means = as_rows(std::vector<float>(noisy.means.begin(), noisy.means.end()), std::ssize(noisy.counts));
  const Eigen::RowVectorXf weights = Eigen::RowVectorXd::Map(noisy.counts.data(), means.rows()).cast<float>();
  const Eigen::RowVectorXf common = linalg::matmul_f32(weights, means) / weights.sum();
  for (int64_t y = 0; y < means.rows(); ++y) {
    const Eigen::RowVectorXf deviation = means.row(y) - common;
    const double noise = static_cast<double>(means.cols()) * std::pow(noisy.errors[y], 2);
    means.row(y) = common + std::max(0.0, 1 - noise / (deviation.squaredNorm() + 1e-30)) * deviation;
  }
  return means;
}

/// Returns the gradient [B, F] of the squared distance between each class's mean of `phi` [B, F] and its row of
/// `means`, and adds that distance to `loss`.
Matrix mmd_gradient(const Matrix& phi, const std::vector<int32_t>& labels, const Matrix& means, float& loss) {
  std::map<int32_t, std::vector<int64_t>> classes;
  for (int64_t i = 0; i < phi.rows(); ++i) classes[labels[i]].push_back(i);
  Matrix gradient(phi.rows(), phi.cols());
  for (const auto& [y, members] : classes) {
    const Eigen::RowVectorXf sum = phi(members, Eigen::all).colwise().sum();
    const auto others = static_cast<float>(members.size() - 1);
    for (const int64_t i : members) {
      // Leaving sample i out of the mean removes the bias toward too little variety.
      const Eigen::RowVectorXf error =
          (others > 0 ? Eigen::RowVectorXf((sum - phi.row(i)) / others) : sum) - means.row(y);
      loss += error.dot(phi.row(i) - means.row(y)) / static_cast<float>(phi.rows());
      gradient.row(i) = 2 * error;
    }
  }
  return gradient;
}

class FourierFeatures final : public FeatureMap {
 public:
  explicit FourierFeatures(const FeatureSpec& spec)
      : sample_(spec.sample), count_(spec.frequencies), seed_(spec.seed) {}

  int64_t size() const override { return 2 * count_; }
  double embed_flops() const override { return 2.0 * static_cast<double>(count_ * sample_.size()); }
  double loss_flops() const override { return 2 * embed_flops(); }

  void embed(std::span<const float> x, std::span<const float>, std::span<double> features) override {
    const Matrix phases = linalg::matmul_nt_f32(as_rows(x, 1), frequencies());
    Eigen::Map<Eigen::RowVectorXd>(features.data(), size()) = features_of(phases).cast<double>();
  }

  void set_target(const std::map<std::string, FeatureMeans>& statistics) override {
    means_ = denoised_means(statistics.at("fourier_features"));
  }

  float add_gradient(const Generated& batch, std::span<float> gradient) override {
    const int64_t B = std::ssize(batch.labels);
    const Matrix phi = features_of(linalg::matmul_nt_f32(as_rows(batch.samples, B), frequencies()));
    float loss = 0;
    const Matrix dphi = mmd_gradient(phi, batch.labels, means_, loss);
    const Matrix dphases = dphi.rightCols(count_).cwiseProduct(phi.leftCols(count_)) -
                           dphi.leftCols(count_).cwiseProduct(phi.rightCols(count_));
    Eigen::Map<Matrix>(gradient.data(), B, sample_.size()) += linalg::matmul_f32(dphases, frequencies());
    return loss;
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

/// Returns stages 1 to 4 of `model` as outputs, each averaged over the cells of a grid.
std::shared_ptr<const Network> pooled_stages(const FeatureSpec& spec, const ModelFiles& model) {
  constexpr int64_t kMinSide = 64, kMaxSide = 128;
  const Shape& image = spec.sample;
  if (const int64_t colors = image.channels - spec.mask_channels;
      (colors != 1 && colors != 3) || std::min(image.height, image.width) < 8)
    fail(ErrorCode::kUsage, "algorithm.backbone needs gray or RGB images of at least 8 x 8 pixels, got {}; remove it",
         image.text());
  nlohmann::json layers = nlohmann::json::array();
  for (const int stage : {1, 2, 3, 4})
    layers.push_back({{"layer", "pretrained"},
                      {"model", "backbone"},
                      {"first_stage", stage == 1 ? 0 : stage},
                      {"last_stage", stage},
                      {"name", fmt::format("stage{}", stage)}});
  layers.front()["size"] = {std::clamp(image.height, kMinSide, kMaxSide), std::clamp(image.width, kMinSide, kMaxSide)};
  if (spec.mask_channels > 0) layers.front()["mask_channels"] = spec.mask_channels;
  for (const int stage : {1, 2, 3, 4})
    layers.push_back({{"layer", "adaptive_avg_pool2d"},
                      {"output_size", stage < 3   ? 4
                                      : stage < 4 ? 2
                                                  : 1},
                      {"input", fmt::format("stage{}", stage)},
                      {"name", fmt::format("pooled{}", stage)},
                      {"output", stage < 4}});
  return std::make_shared<Network>("backbone", std::vector<Network::Input>{{"input", image}},
                                   parse_layers(layers, "algorithm.backbone", 1),
                                   NetworkOptions{.find_model = [model](const std::string&) { return model; }});
}

class BackboneFeatures final : public FeatureMap {
 public:
  BackboneFeatures(const FeatureSpec& spec, const ModelFiles& model, std::shared_ptr<Device> device)
      : network_(pooled_stages(spec, model)), flops_(count_flops(network_)), device_(std::move(device)) {
    for (const size_t output : network_->outputs())
      count_ += sizes_.emplace_back(network_->values()[output].shape.size());
  }

  int64_t size() const override { return 2 * count_; }
  double embed_flops() const override { return flops_.forward; }
  double loss_flops() const override { return flops_.forward + flops_.backward[static_cast<int>(Grads::kInput)]; }

  void embed(std::span<const float> x, std::span<const float>, std::span<double> features) override {
    const Matrix phi = forward(x, 1).phi, squares = phi.array().square();
    Eigen::Map<Eigen::RowVectorXd>(features.data(), size()) << phi.cast<double>(), squares.normalized().cast<double>();
  }

  void set_target(const std::map<std::string, FeatureMeans>& statistics) override {
    means_ = denoised_means(statistics.at("backbone_features"));
    squares_ = denoised_means(statistics.at("backbone_squares"));
  }

  float add_gradient(const Generated& batch, std::span<float> gradient) override {
    // The root mean square of the gradient, which other losses meet with an error of that size in each pixel.
    constexpr float kStep = 0.1f;
    const int64_t B = std::ssize(batch.labels);
    const auto [phi, norms] = forward(batch.samples, B);
    const Eigen::VectorXf square_norms = phi.array().square().matrix().rowwise().norm().cwiseMax(kTiny);
    const Matrix squares = phi.array().square().colwise() / square_norms.array();
    float loss = 0;
    const Matrix dsquares = through_norm(mmd_gradient(squares, batch.labels, squares_, loss), squares, square_norms);
    const Matrix dphi = mmd_gradient(phi, batch.labels, means_, loss) + 2 * phi.cwiseProduct(dsquares);
    for (int64_t stage = 0, first = 0; stage < std::ssize(sizes_); first += sizes_[stage++]) {
      const Matrix unit = phi.middleCols(first, sizes_[stage]) / stage_weight();
      const Matrix dy = through_norm(dphi.middleCols(first, sizes_[stage]), unit, norms.col(stage));
      device_->upload(model_->output_gradient(stage).data, dy.data(), dy.size() * sizeof(float));
    }
    const std::vector<float> values = to_host(*device_, model_->backward(Grads::kInput));
    const auto dx = Eigen::VectorXf::Map(values.data(), std::ssize(values));
    if (const float norm = dx.stableNorm(); norm > 0 && std::isfinite(norm))
      Eigen::VectorXf::Map(gradient.data(), dx.size()) +=
          kStep * std::sqrt(static_cast<float>(dx.size())) * (dx / norm);
    return loss;
  }

 private:
  static constexpr float kTiny = 1e-20f;

  struct Activations {
    Matrix phi;    // [B, count]; the stages have equal norms, and together the norm 1
    Matrix norms;  // [B, stages], before that
  };

  /// Returns the gradient for v, given that for `unit` = v / `norms`.
  static Matrix through_norm(const Matrix& gradient, const Matrix& unit, const Eigen::VectorXf& norms) {
    const Eigen::VectorXf along = gradient.cwiseProduct(unit).rowwise().sum();
    return (gradient - along.asDiagonal() * unit).array().colwise() / norms.array();
  }

  float stage_weight() const { return 1 / std::sqrt(static_cast<float>(sizes_.size())); }

  Activations forward(std::span<const float> samples, int64_t B) {
    if (!model_)  // on first use, because a dry run does not need it
      model_.emplace(device_, network_, ModelOptions{.intra_op = true, .trains = false, .differentiable = true});
    if (input_.view().batch != B) input_ = TensorBuffer(device_, 1, B, network_->input());
    input_.set(samples);
    model_->forward(input_);
    Activations result{Matrix(B, count_), Matrix(B, sizes_.size())};
    for (int64_t stage = 0, first = 0; stage < std::ssize(sizes_); first += sizes_[stage++]) {
      const Matrix values = as_rows(to_host(*device_, model_->output(stage)), B);
      result.norms.col(stage) = values.rowwise().norm().cwiseMax(kTiny);
      result.phi.middleCols(first, sizes_[stage]) =
          stage_weight() * (values.array().colwise() / result.norms.col(stage).array());
    }
    return result;
  }

  const std::shared_ptr<const Network> network_;
  const PassFlops flops_;
  const std::shared_ptr<Device> device_;
  std::vector<int64_t> sizes_;  // [stages]
  int64_t count_ = 0;           // their sum
  std::optional<BatchedModel> model_;
  TensorBuffer input_;
  Matrix means_, squares_;  // [classes, count]
};

}  // namespace

std::unique_ptr<FeatureMap> fourier_features(const FeatureSpec& spec) {
  return std::make_unique<FourierFeatures>(spec);
}

std::unique_ptr<FeatureMap> backbone_features(const FeatureSpec& spec, const ModelFiles& model,
                                              std::shared_ptr<Device> device) {
  return std::make_unique<BackboneFeatures>(spec, model, std::move(device));
}

}  // namespace agon
