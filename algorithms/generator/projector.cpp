#include "algorithms/generator/projector.h"

#include <algorithm>
#include <cmath>
#include <numbers>
#include <numeric>
#include <set>

#include "engine/diverged.h"

namespace agon {
namespace {

// Limits on the random samples from which a projection starts: their number, and their values in total.
constexpr int64_t kMaxStarts = 1024;
constexpr int64_t kMaxStartValues = 1 << 25;
constexpr double kProjectionRate = 0.2;  // Adam's learning rate at the beginning of each cosine schedule
constexpr double kFeatureWeight = 0.02;  // weight of the features' relative squared distance; the pixels' MSE has 1

double squared_norm(std::span<const float> x) { return std::inner_product(x.begin(), x.end(), x.begin(), 0.0); }

double mean_squared_error(std::span<const float> x, std::span<const float> y) {
  double sum = 0;
  for (size_t i = 0; i < x.size(); ++i) sum += (x[i] - y[i]) * (x[i] - y[i]);
  return sum / static_cast<double>(x.size());
}

/// Returns row `index` of `count` equal rows.
template <class Values>
auto row_of(Values& values, size_t index, size_t count) {
  return std::span(values).subspan(index * (values.size() / count), values.size() / count);
}

/// Optimizes latent vectors on the host, by Adam with betas (0.9, 0.99) and a cosine schedule over `steps`.
class LatentAdam {
 public:
  LatentAdam(size_t size, int64_t steps) : steps_(steps), moment1_(size), moment2_(size) {}

  /// Takes step number `step`, counted from 1, on `z` with the gradient `dz`.
  void update(std::vector<float>& z, const std::vector<float>& dz, int64_t step) {
    const auto t = static_cast<double>(step);
    const double rate = kProjectionRate * (1 + std::cos(std::numbers::pi * (t - 1) / static_cast<double>(steps_))) / 2;
    for (size_t i = 0; i < z.size(); ++i) {
      moment1_[i] = 0.9 * moment1_[i] + 0.1 * dz[i];
      moment2_[i] = 0.99 * moment2_[i] + 0.01 * dz[i] * dz[i];
      z[i] -= static_cast<float>(rate * moment1_[i] / (1 - std::pow(0.9, t)) /
                                 (std::sqrt(moment2_[i] / (1 - std::pow(0.99, t))) + 1e-12));
    }
  }

 private:
  int64_t steps_;
  std::vector<double> moment1_, moment2_;
};

/// Shortens the latent vector `z` to a norm that nearly all those of training stay below. Longer ones fit an image
/// better, but interpolate badly.
void limit_latent_norm(std::span<float> z) {
  const double max_norm = std::sqrt(static_cast<double>(z.size())) + 3;
  if (const double norm = std::sqrt(squared_norm(z)); norm > max_norm)
    for (float& value : z) value *= static_cast<float>(max_norm / norm);
}

}  // namespace

struct Projector::Candidate {
  Projection best;
  double loss = INFINITY;  // of `best`
};

Projector::Projector(std::shared_ptr<Device> device, Generator& generator, const std::vector<int32_t>& labels,
                     std::shared_ptr<const Network> features, uint64_t seed)
    : device_(std::move(device)),
      spec_(generator.spec()),
      model_(device_, spec_.network,
             {.intra_op = true, .initializes = false, .trains = false, .differentiable = true}) {
  if (generator.members() > 1 || spec_.latent == 0 || spec_.condition_channels > 0)
    fail(ErrorCode::kUsage, "expected a generator whose samples follow from a latent vector, but this one {}",
         generator.members() > 1 ? "is a mixture of several" : "takes an image as its condition");
  model_.set_replica(0, generator.weights().weights, generator.weights().state);
  if (features)
    features_.emplace(device_, std::move(features),
                      ModelOptions{.intra_op = true, .trains = false, .differentiable = true});
  const int64_t count =
      std::max(std::ssize(labels), std::clamp<int64_t>(kMaxStartValues / spec_.sample.size(), 16, kMaxStarts));
  if (count * std::max(spec_.sample.size(), spec_.latent) > 32 * kMaxStartValues)
    fail(ErrorCode::kUsage, "{} samples of {} are too many to start a projection from; choose one class with --label",
         count, spec_.sample.text());
  for (int64_t i = 0; i < count; ++i) labels_.push_back(labels[i % labels.size()]);
  starts_ = generator.draw_latents(labels_, seed);
  for (int64_t first = 0; first < count; first += generator.chunk_size()) {
    const auto end = labels_.begin() + std::min(count, first + generator.chunk_size());
    const Tensor x = generator.sample({labels_.begin() + first, end}, seed, RandomStream::kSampling, 0, first);
    std::ranges::copy(to_host<float>(*device_, x.data, x.size_per_replica()), std::back_inserter(samples_));
  }
}

std::vector<Projector::Candidate> Projector::nearest(std::span<const float> target, int64_t count) const {
  const size_t start_count = labels_.size();
  std::vector<std::pair<double, size_t>> order;
  for (size_t i = 0; i < start_count; ++i)
    order.emplace_back(mean_squared_error(row_of(samples_, i, start_count), target), i);
  if (!std::ranges::all_of(order, [](const auto& entry) { return std::isfinite(entry.first); }))
    throw Diverged("the generator outputs NaN or infinite values: its training has diverged");
  std::ranges::sort(order);
  // The nearest sample of each class comes first, so that every class gets a chance.
  std::vector<size_t> chosen;
  std::vector<size_t> others;
  std::set<int32_t> classes;
  for (const auto& [error, i] : order) {
    const bool is_first_of_class = classes.insert(labels_[i]).second;
    if (is_first_of_class)
      chosen.push_back(i);
    else
      others.push_back(i);
  }
  chosen.insert(chosen.end(), others.begin(), others.end());
  std::vector<Candidate> candidates;
  for (const size_t i : std::span(chosen).first(count)) {
    const auto z = row_of(starts_.vectors, i, start_count);
    const auto attributes = row_of(starts_.attributes, i, start_count);
    candidates.push_back(
        {.best = {.latents = {.vectors = {z.begin(), z.end()}, .attributes = {attributes.begin(), attributes.end()}},
                  .label = labels_[i]}});
  }
  return candidates;
}

std::vector<float> Projector::feature_gradient(const std::vector<float>& images, std::vector<double>& losses) {
  TensorBuffer x(device_, 1, std::ssize(losses), spec_.sample);
  x.set(images);
  features_->forward(x, {.training = false});
  for (size_t k = 0; k < target_features_.size(); ++k) {
    const std::vector<float>& wanted = target_features_[k];
    const Tensor output = features_->output(k);
    std::vector<float> dy = to_host<float>(*device_, output.data, output.size_per_replica());
    const double weight = kFeatureWeight / static_cast<double>(target_features_.size()) / (squared_norm(wanted) + 1e-9);
    for (size_t i = 0; i < dy.size(); ++i) {
      const double difference = dy[i] - wanted[i % wanted.size()];
      losses[i / wanted.size()] += weight * difference * difference;
      dy[i] = static_cast<float>(2 * weight * difference);
    }
    device_->upload(features_->output_gradient(k).data, dy.data(), dy.size() * sizeof(float));
  }
  return to_host<float>(*device_, features_->backward(Grads::kInput).data, std::ssize(images));
}

void Projector::descend(std::vector<Candidate>& candidates, std::span<const float> target, int64_t steps,
                        bool perceptual) {
  const int64_t batch = std::ssize(candidates);
  const int64_t size = spec_.sample.size();
  const int64_t channels = spec_.sample.channels;
  const int64_t output_channels = spec_.network->output().channels;
  std::vector<float> z;
  std::vector<float> conditions;
  std::vector<int32_t> labels;
  for (Candidate& candidate : candidates) {
    const auto& [vector, attributes] = candidate.best.latents;
    z.insert(z.end(), vector.begin(), vector.end());
    for (size_t a = 0; a < attributes.size(); ++a)
      conditions.push_back(spec_.annotations.attributes[a].normalize(attributes[a]));
    labels.push_back(candidate.best.label);
    candidate.loss = INFINITY;
  }
  TensorBuffer noise(device_, 1, batch, {1, 1, spec_.latent});
  TensorBuffer condition;
  if (spec_.condition()) {
    condition = TensorBuffer(device_, 1, batch, *spec_.condition());
    condition.set(conditions);
  }
  LabelBuffer classes(device_, 1, batch);
  classes.set(labels);

  // Returns where value i of the images is in the network's output, which also has the mask's channels.
  const auto output_index = [&](int64_t i) { return i / channels * output_channels + i % channels; };
  // Sampling clamps the pixels of 8-bit images, so do the same here. The gradient passes straight through that.
  const bool clamps = spec_.units.empty() && !spec_.sample.flat();
  LatentAdam adam(z.size(), steps);
  std::vector<float> images(batch * size);
  for (int64_t step = 1; step <= steps; ++step) {
    noise.set(z);
    const Tensor output = spec_.forward(model_, noise, condition, {.training = false, .labels = classes});
    std::vector<float> y = to_host<float>(*device_, output.data, output.size_per_replica());
    for (int64_t i = 0; i < batch * size; ++i)
      images[i] = clamps ? std::clamp(y[output_index(i)], -1.f, 1.f) : y[output_index(i)];
    // Remember each candidate's best latent vector so far.
    std::vector<double> losses(batch);
    const std::vector<float> dx = perceptual ? feature_gradient(images, losses) : std::vector<float>(images.size());
    for (int64_t b = 0; b < batch; ++b) {
      const double error = mean_squared_error(row_of(images, b, batch), target);
      Candidate& candidate = candidates[b];
      if (!(losses[b] + error < candidate.loss)) continue;
      candidate.loss = losses[b] + error;
      candidate.best.psnr = std::min(100., 10 * std::log10(4 / error));  // The pixels' range is 2.
      std::ranges::copy(row_of(z, b, batch), candidate.best.latents.vectors.begin());
    }
    // Backpropagate the gradient of the loss, which is written into y, to the latent vectors.
    std::ranges::fill(y, 0.f);
    for (int64_t i = 0; i < batch * size; ++i)
      y[output_index(i)] = dx[i] + 2 * (images[i] - target[i % size]) / static_cast<float>(size);
    device_->upload(model_.output_gradient().data, y.data(), y.size() * sizeof(float));
    const std::vector<float> dz = to_host<float>(*device_, model_.backward(Grads::kInput).data, std::ssize(z));
    adam.update(z, dz, step);
    for (int64_t b = 0; b < batch; ++b) limit_latent_norm(row_of(z, b, batch));
  }
  std::ranges::stable_sort(candidates, {}, &Candidate::loss);
}

Projection Projector::project(std::span<const float> target, int64_t steps) {
  // Optimize 16 starts briefly, the best 4 of them for longer, and the best one for all steps.
  std::vector<Candidate> candidates = nearest(target, 16);
  descend(candidates, target, (steps + 9) / 10, /*perceptual=*/false);
  candidates.resize(4);
  descend(candidates, target, (steps + 3) / 4, /*perceptual=*/false);
  candidates.resize(1);
  if (features_) {
    TensorBuffer x(device_, 1, 1, spec_.sample);
    x.set(target);
    features_->forward(x, {.training = false});
    target_features_.clear();
    for (size_t k = 0; k < features_->network().outputs().size(); ++k)
      target_features_.push_back(to_host<float>(*device_, features_->output(k).data, features_->output(k).row_size()));
  }
  descend(candidates, target, steps, /*perceptual=*/features_.has_value());
  return candidates.front().best;
}

}  // namespace agon
