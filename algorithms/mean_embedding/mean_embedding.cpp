#include "algorithms/mean_embedding/mean_embedding.h"

#include <Eigen/Core>
#include <algorithm>
#include <cmath>
#include <map>
#include <numbers>
#include <numeric>

#include "engine/erase.h"

namespace agon {
namespace {

constexpr int64_t kMaxMessageValues = 1 << 21;

/// Returns the standard deviation of the noise in the sum of the messages of `workers` workers. A worker counts with
/// the square of its GanConfig::count_scale().
double pooled_noise(const TrainContext& context, double workers) {
  return context.privacy() ? context.privacy()->release_noise() * std::sqrt(workers) : 0;
}

/// Scales down the `messages` [senders, classes, width] of each site whose sum is larger, in its norm or in its counts,
/// than the samples that the site counts with and their noise can explain. Messages are in multiples of `unit`, in
/// which a sample has norm 1 and adds `count_weight` to a count.
void bound_by_site(const TrainContext& context, const std::vector<int64_t>& senders, int64_t width, double count_weight,
                   double unit, std::vector<float>& messages) {
  constexpr double kDeviations = 7, kRounding = 1.001;  // honest noise exceeds a bound with a probability of 1e-10
  Screening* const screening = context.world().screening();
  if (!screening || messages.empty()) return;
  const GanConfig& gan = context.gan();
  const int64_t size = std::ssize(messages) / std::ssize(senders);
  const auto classes = static_cast<double>(size / width);
  const auto message = [&](size_t r) { return Eigen::Map<Eigen::VectorXf>(&messages[r * size], size); };
  std::map<std::string, std::vector<size_t>> sites;
  for (size_t r = 0; r < senders.size(); ++r) sites[screening->site_of(senders[r])].push_back(r);
  for (const auto& [name, rows] : sites) {
    Eigen::VectorXd sum = Eigen::VectorXd::Zero(size);
    double samples = 0, squared_scales = 0, counts = 0;
    for (const size_t r : rows) {
      const double scale = gan.count_scale(senders[r]);
      sum += unit * message(r).cast<double>();
      // The shards of simulated private workers have only expected sizes.
      samples += scale * static_cast<double>(gan.count_scales.empty() ? context.shards().positions()[senders[r]]
                                                                      : gan.shard_sizes[senders[r]]);
      squared_scales += scale * scale;
    }
    for (int64_t i = 0; i < size; i += width) counts += std::abs(sum[i]);
    const double noise = pooled_noise(context, squared_scales);
    const double max_norm = samples + noise * (std::sqrt(static_cast<double>(size)) + kDeviations),
                 max_counts = count_weight * samples + noise * (classes + kDeviations * std::sqrt(classes));
    if (sum.norm() <= kRounding * max_norm && counts <= kRounding * max_counts) continue;
    for (const size_t r : rows) message(r) *= static_cast<float>(std::min(max_norm / sum.norm(), max_counts / counts));
    screening->report(senders[rows.front()], "clipped", "sent outsize statistics");
  }
}

/// Returns how many DCT coefficients the data can support. More of them give sharper images, until their covariance
/// drowns in noise. The rule was fitted on MNIST and Fashion-MNIST.
int64_t default_coefficients(const TrainContext& context) {
  const GanConfig& gan = context.gan();
  const auto classes = static_cast<double>(std::max<int64_t>(1, gan.generator.classes));
  const double per_class = gan.mean_shard_size() * static_cast<double>(gan.workers) / classes;
  const double k = 11 * std::cbrt(per_class / std::max(pooled_noise(context, static_cast<double>(gan.workers)), 0.25));
  return std::max<int64_t>(
      1, std::llround(std::min(std::clamp(k, 16.0, 256.0), std::sqrt(2 * kMaxMessageValues / classes) - 3)));
}

}  // namespace

std::unique_ptr<FeatureMap> MeanEmbedding::make_features(const TrainContext& context) {
  const GanConfig& gan = context.gan();
  const std::string kind = context.settings().get<EmbeddingOptions>().features;
  const int64_t count = context.settings().get<EmbeddingOptions>().frequencies;
  if (kind == "fourier" || (kind == "auto" && gan.sample().flat()))
    return fourier_features(gan.sample(), count > 0 ? count : 1000, gan.seed);
  return quadratic_features(gan.sample(), count > 0 ? count : default_coefficients(context),
                            gan.generator.network->final_activation() == Activation::kTanh);
}

MeanEmbedding::MeanEmbedding(TrainContext& context, std::unique_ptr<FeatureMap> features)
    : context_(context),
      features_(std::move(features)),
      classes_(std::max<int64_t>(1, context.gan().generator.classes)),
      has_sent_(context.gan().workers),
      counts_(context.gan().workers * classes_),
      distance_(context.device(), 1) {
  if (classes_ * width() > kMaxMessageValues)
    fail(ErrorCode::kUsage,
         "the mean embedding has {} features for each of {} classes, expected at most {} values in all; lower "
         "algorithm.frequencies",
         width() - 1, classes_, kMaxMessageValues);
  sums_.resize(classes_ * width());
  // Two vectors of at most unit norm, at no more than a right angle, are at most sqrt(2) apart.
  if (context.privacy() && (!features_ || features_->has_nonnegative_kernel()))
    context.privacy()->set_replace_sensitivity(std::numbers::sqrt2);
  const auto save = [this] { return nlohmann::json{{"has_sent", has_sent_}, {"counts", counts_}, {"sums", sums_}}; };
  context.state().add("mean embedding", save, [this](const UntrustedJson& saved) {
    const auto restore = [&](const char* key, auto& values) {
      if (saved.at(key).size() != std::ssize(values))
        fail(ErrorCode::kUsage,
             "the saved mean embedding has {} {}, but the current settings need {}; resume with the run's original "
             "settings",
             saved.at(key).size(), key, values.size());
      std::ranges::copy(saved.at(key).numbers(std::ssize(values)), values.begin());
    };
    restore("counts", counts_);
    restore("sums", sums_);
    for (size_t n = 0; const UntrustedJson& has_sent : saved.at("has_sent").list(std::ssize(has_sent_)))
      has_sent_[n++] = has_sent.flag();
    has_target_ = false;
  });
}

bool MeanEmbedding::empty() const { return std::ranges::count(has_sent_, true) == 0; }

std::vector<double> MeanEmbedding::class_sums(int64_t worker) {
  constexpr int64_t kChunk = 64;
  const GanConfig& gan = context_.gan();
  Device& device = *context_.device();
  const int64_t m = context_.shards().positions()[worker], D = gan.sample().size();
  // The rounding errors of two sums of at most this many terms differ by less than the margin. It scales every term, so
  // in a private run it follows the public size.
  const int64_t terms = std::max(m, context_.privacy() ? 2 * gan.shard_sizes[worker] : 0);
  const double margin = 0x1p-52 * static_cast<double>(terms * terms + width());
  const double count = count_weight() / (1 + margin),
               max_norm = std::sqrt(1 - count_weight() * count_weight()) / (1 + margin);

  const BatchBuffer buffer(context_.device(), 1, kChunk, gan.sample(), gan.conditional());
  Buffer<int32_t> positions(context_.device(), kChunk);
  std::vector<double> sums(classes_ * width()), phi(width() - 1);
  const Eigen::Map<const Eigen::VectorXd> features(phi.data(), std::ssize(phi));
  std::vector<float> x(D);  // Always the same address, so that the rounding depends on no other sample.
  for (int64_t first = 0; first < m; first += kChunk) {
    std::vector<int32_t> chunk(std::min(kChunk, m - first));
    std::iota(chunk.begin(), chunk.end(), static_cast<int32_t>(first));
    positions.set(chunk);
    const Batch batch = buffer.view().rows(0, std::ssize(chunk));
    context_.shards().sample_at({positions.data(), 0}, context_.rng().key_for_worker(worker, RandomStream::kSamples),
                                batch);
    std::vector<float> samples = to_host(device, batch.x);
    std::vector<int32_t> labels =
        batch.y ? to_host<int32_t>(device, batch.y.data, batch.y.batch) : std::vector<int32_t>(chunk.size());
    for (size_t i = 0; i < chunk.size(); ++i) {
      double* const row = &sums.at(labels[i] * width());
      row[0] += count;
      if (!features_) continue;
      std::copy_n(&samples[i * D], D, x.begin());
      features_->embed(x, phi);
      // The bound must not rely on the feature map. A sample whose features are not finite is only counted.
      if (const double norm = features.norm(); std::isfinite(norm))
        Eigen::Map<Eigen::VectorXd>(row + 1, features.size()) += max_norm / std::max(1.0, norm) * features;
    }
    erase_values(samples);
    erase_values(labels);
  }
  erase_values(x);
  erase_values(phi);
  device.run(ops::Fill{1, kChunk * D, buffer.view().x.block()});
  if (buffer.view().y)
    device.upload(buffer.view().y.data, std::vector<int32_t>(kChunk).data(), kChunk * sizeof(int32_t));
  return sums;
}

bool MeanEmbedding::gather() {
  std::vector<int64_t> senders = context_.membership().owners();
  std::erase_if(senders, [&](int64_t worker) { return has_sent_[worker]; });
  if (senders.empty()) return false;
  const GanConfig& gan = context_.gan();
  CostTrace& trace = context_.trace();
  for (const int64_t worker : senders) {
    trace.set_active_workers({worker});
    if (features_)
      trace.record_compute(false, "features", static_cast<double>(gan.shard_sizes[worker]) * features_->embed_flops(),
                           0);
  }
  trace.set_active_workers(context_.membership().owners());

  const int64_t size = std::ssize(sums_);
  const auto unit = static_cast<float>(std::max(1.0, gan.mean_shard_size()));  // screening expects values below about 1
  std::vector<float> messages = context_.world().gather_statistics(senders, size, [&](int64_t worker) {
    std::vector<float> message;
    if (PrivacyEngine* privacy = context_.privacy())
      message = privacy->release(worker, size, [&] { return class_sums(worker); });
    else
      std::ranges::copy(class_sums(worker), std::back_inserter(message));
    for (float& value : message) value /= static_cast<float>(unit / gan.count_scale(worker));
    return message;
  });
  bound_by_site(context_, senders, width(), count_weight(), unit, messages);
  for (int64_t r = 0; r * size < std::ssize(messages); ++r) {
    const float* const message = &messages[r * size];
    for (int64_t i = 0; i < size; ++i) sums_[i] += unit * message[i];
    for (int64_t y = 0; y < classes_; ++y)
      counts_[senders[r] * classes_ + y] =
          static_cast<float>(unit * message[y * width()] / count_weight() / gan.count_scale(senders[r]));
  }
  for (const int64_t worker : senders) has_sent_[worker] = true;
  has_target_ = false;
  return true;
}

void MeanEmbedding::update_target() {
  double workers = 0;
  for (int64_t n = 0; n < std::ssize(has_sent_); ++n)
    if (has_sent_[n]) workers += std::pow(context_.gan().count_scale(n), 2);
  const double noise = pooled_noise(context_, workers);
  std::vector<double> means, errors;
  for (int64_t y = 0; y < classes_; ++y) {
    const float* const row = &sums_[y * width()];
    // A count that cannot be told from 0 would blow up the noise.
    const double count = std::max({double{row[0]}, 3 * noise, count_weight()}) / count_weight();
    const double divisor = count * std::sqrt(1 - count_weight() * count_weight());
    for (int64_t i = 1; i < width(); ++i) means.push_back(row[i] / divisor);
    errors.push_back(noise / divisor);
  }
  features_->set_target(means, errors);
  has_target_ = true;
}

void MeanEmbedding::sample_labels(const Labels& labels) const {
  std::vector<int32_t> order(classes_), values(labels.batch);
  std::iota(order.begin(), order.end(), 0);
  context_.rng().shared_random(RandomStream::kLabels).shuffle(order);
  const int64_t distinct = std::clamp<int64_t>(labels.batch / 2, 1, classes_);
  for (int64_t i = 0; i < labels.batch; ++i) values[i] = order[i % distinct];
  context_.device()->upload(labels.data, values.data(), values.size() * sizeof(int32_t));
}

Tensor MeanEmbedding::gradient(const Tensor& z, const Batch& X, MeanLoss* loss) {
  Device& device = *context_.device();
  const int64_t B = z.batch;
  if (gradient_.view().batch != B) gradient_ = TensorBuffer(context_.device(), 1, B, context_.gan().sample());
  context_.trace().record_compute(true, "features", static_cast<double>(B) * features_->loss_flops(), 0);
  if (!context_.world().is_server() || !device.holds_data()) return gradient_;
  if (!has_target_) update_target();
  const FeatureMap::Generated batch{to_host(device, z), to_host(device, X.x),
                                    X.y ? to_host<int32_t>(device, X.y.data, B) : std::vector<int32_t>(B)};
  std::vector<float> values(batch.samples.size());
  const float distance = features_->loss(batch, values);
  gradient_.set(values);
  if (loss) {
    distance_.set(std::span(&distance, 1));
    device.run(ops::Axpby{.replicas = 1, .count = 1, .x = {distance_.data(), 1}, .y = loss->sums()});
    loss->count_pass();
  }
  return gradient_;
}

}  // namespace agon
