#include "algorithms/privacy/dp_sgd.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace agon {
namespace {

// These keep the squared clipping norm and the noise far above the range where float underflows.
constexpr double kMinClip = 1e-12, kMinNoise = 1e-3;

/// Returns an upper bound on the size of a Poisson sample with mean `batch`, from Bernstein's inequality.
int64_t max_batch_size(int64_t batch) {
  return batch + static_cast<int64_t>(12 * std::sqrt(static_cast<double>(batch))) + 24;
}

}  // namespace

std::vector<Settings::Option> DpSgd::options() {
  return {
      {"privacy.noise_multiplier", "0.0",
       "Standard deviation of the Gaussian noise of DP-SGD, as a multiple of privacy.max_grad_norm; 0 disables "
       "differential privacy."},
      {"privacy.max_grad_norm", "0.0",
       "L2 norm to which DP-SGD clips the gradient of each real sample; required if privacy.noise_multiplier is set."},
      {"privacy.delta", "0.0",
       "Delta of the (epsilon, delta) guarantee; required if privacy.noise_multiplier is set, and must be less than 1 "
       "/ (samples of the largest shard)."}};
}

bool DpSgd::enabled(const Settings& settings, const Setup& setup) {
  if (settings.number("privacy.noise_multiplier", 0, 1e6) == 0) return false;
  for (const char* key : {"privacy.max_grad_norm", "privacy.delta"})
    if (settings.number(key, 0, 1e6) == 0)
      fail(ErrorCode::kUsage,
           "privacy.noise_multiplier needs {}, which is 0; typical values are privacy.max_grad_norm = 1 and "
           "privacy.delta = 1e-5",
           key);
  settings.number("privacy.max_grad_norm", kMinClip, 1e6);
  settings.number("privacy.noise_multiplier", kMinNoise, 1e6);
  const double delta = settings.number("privacy.delta", 0, 0.5);
  for (const int64_t samples : setup.shard_sizes)
    if (delta * static_cast<double>(samples) >= 1)
      fail(ErrorCode::kUsage,
           "privacy.delta is {}, expected less than 1 / {} (a worker's sample count); a larger delta allows a whole "
           "sample to leak",
           delta, samples);
  if (setup.precision != Precision::kFp32)
    fail(ErrorCode::kUsage,
         "run.precision is \"{}\", but DP-SGD needs \"fp32\", the only precision of its per-sample gradients",
         settings.text("run.precision"));
  if (setup.has_penalty || setup.relativistic)
    fail(ErrorCode::kUsage,
         "DP-SGD (privacy.noise_multiplier) does not support gradient penalties or the relativistic loss, which use "
         "real samples outside the clipped per-sample gradients; change discriminator.penalty or gan.loss");
  if (const Network::Node* const node =
          setup.discriminator->find([](const Network::Node& node) { return node.layer->mixes_samples(); }))
    fail(ErrorCode::kUsage,
         "{} mixes the samples of a batch, but DP-SGD (privacy.noise_multiplier) needs the gradient of each sample "
         "alone; remove that layer, or use group_norm or layer_norm",
         node->where);
  return true;
}

std::unique_ptr<DpSgd> DpSgd::make(const Settings& settings, const Setup& setup, std::shared_ptr<Device> device) {
  return enabled(settings, setup) ? std::unique_ptr<DpSgd>(new DpSgd(settings, setup, std::move(device))) : nullptr;
}

DpSgd::DpSgd(const Settings& settings, const Setup& setup, std::shared_ptr<Device> device)
    : shard_sizes_(setup.shard_sizes),
      batch_(setup.batch),
      local_steps_(setup.local_steps),
      max_rows_(max_batch_size(setup.batch)),
      noise_multiplier_(settings.number("privacy.noise_multiplier")),
      delta_(settings.number("privacy.delta")),
      max_grad_norm_(static_cast<float>(settings.number("privacy.max_grad_norm"))),
      accountant_(static_cast<double>(batch_) /
                      static_cast<double>(*std::min_element(shard_sizes_.begin(), shard_sizes_.end())),
                  noise_multiplier_),
      device_(std::move(device)),
      positions_(device_, std::ssize(shard_sizes_) * max_rows_),
      steps_(shard_sizes_.size()),
      max_steps_(local_steps_) {}

DpSgd::PoissonBatch DpSgd::sample(const std::vector<int64_t>& workers) {
  std::vector<std::vector<int32_t>> drawn;
  int64_t rows = 0;
  for (const int64_t worker : workers) {
    const auto m = static_cast<double>(shard_sizes_[worker]);
    if (budget_guard_) budget_guard_(worker, {static_cast<double>(batch_) / m, noise_multiplier_});
    const double log_skip_probability = std::log1p(-static_cast<double>(batch_) / m);
    std::vector<int32_t>& positions = drawn.emplace_back();
    // The gap between two selected samples is geometrically distributed.
    for (double at = 0; std::ssize(positions) < max_rows_; ++at) {
      at += std::floor(std::log(random_.uniform()) / log_skip_probability);
      if (at >= m) break;
      positions.push_back(static_cast<int32_t>(at));
    }
    rows = std::max(rows, std::ssize(positions));
  }
  PoissonBatch batches{.positions = {positions_.data(), rows}};
  std::vector<int32_t> positions;
  for (std::vector<int32_t>& batch : drawn) {
    batches.sizes.push_back(std::ssize(batch));
    batch.resize(rows, 0);
    positions.insert(positions.end(), batch.begin(), batch.end());
  }
  device_->upload(positions_.data(), positions.data(), positions.size() * sizeof(int32_t));
  return batches;
}

RandomKey DpSgd::secret_key() {
  return {.seed = random_.bits(), .stream = static_cast<uint32_t>(RandomStream::kPrivacy)};
}

std::vector<float> DpSgd::noisy_mean(std::span<double> sum) {
  random_.add_noise(sum, noise_multiplier_ * max_grad_norm_);
  std::vector<float> mean(sum.size());
  for (size_t i = 0; i < sum.size(); ++i) mean[i] = static_cast<float>(sum[i] / static_cast<double>(batch_));
  return mean;
}

void DpSgd::account(const std::vector<int64_t>& workers, int64_t iteration) {
  if (std::exchange(last_iteration_, iteration) != iteration) steps_before_ = steps_;
  for (const int64_t worker : workers) max_steps_ = std::max(max_steps_, ++steps_[worker] - steps_before_[worker]);
}

std::string DpSgd::fingerprint() const {
  return fmt::format("privacy.noise_multiplier {} in {} steps of {} from {} samples", noise_multiplier_, local_steps_,
                     batch_, *std::min_element(shard_sizes_.begin(), shard_sizes_.end()));
}

DpSgd::Spent DpSgd::spent() const {
  const int64_t steps = *std::max_element(steps_.begin(), steps_.end()) + replayed_ * max_steps_;
  return {accountant_.epsilon(steps, delta_), delta_};
}

}  // namespace agon
