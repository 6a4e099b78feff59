#include "algorithms/privacy/dp_sgd.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "algorithms/core/context.h"

namespace agon {
namespace {

// These keep the squared clipping norm and the noise far above the range where float underflows, and the noise above
// the rounding error of the clipped sum.
constexpr double kMinClip = 1e-12, kMinNoise = 1e-3;

/// Random numbers that nobody can foretell.
class SecretRandom {
 public:
  uint64_t bits() {
    if (next_ == std::size(words_)) {
      if (getentropy(words_, sizeof(words_)) != 0) fail(ErrorCode::kRun, "the system gives no random numbers");
      next_ = 0;
    }
    return words_[next_++];
  }
  double uniform() { return static_cast<double>((bits() >> 11) + 1) * 0x1p-53; }  ///< in (0, 1]

 private:
  uint64_t words_[32];
  size_t next_ = std::size(words_);
};

/// Room for b samples on average: their number is nearly Poisson distributed, and Bernstein's inequality bounds it.
int64_t max_drawn(int64_t batch) {
  return batch + static_cast<int64_t>(12 * std::sqrt(static_cast<double>(batch))) + 24;
}

}  // namespace

std::vector<Settings::Option> DpSgd::options() {
  return {{"privacy.noise_multiplier", "0.0",
           "noise on real samples' gradients, as a multiple of privacy.max_grad_norm; 0: none"},
          {"privacy.max_grad_norm", "0.0",
           "with privacy.noise_multiplier: the norm to which each real sample's gradient is clipped"},
          {"privacy.delta", "0.0", "the probability with which epsilon may be exceeded; less than 1 / samples"}};
}

bool DpSgd::enabled(const Settings& settings, const GanConfig& gan) {
  if (settings.number("privacy.noise_multiplier", 0, 1e6) == 0) return false;
  for (const char* key : {"privacy.max_grad_norm", "privacy.delta"})
    if (settings.number(key, 0, 1e6) == 0)
      fail(ErrorCode::kUsage, "privacy.noise_multiplier needs {}, which is 0; 1 and 1e-5 are usual for clip and delta",
           key);
  settings.number("privacy.max_grad_norm", kMinClip, 1e6);
  settings.number("privacy.noise_multiplier", kMinNoise, 1e6);
  const double delta = settings.number("privacy.delta", 0, 0.5);
  for (const int64_t samples : gan.shard_sizes)
    if (delta * static_cast<double>(samples) >= 1)
      fail(ErrorCode::kUsage,
           "privacy.delta is {}, expected less than 1 / {}, the samples of a worker: it could tell one", delta,
           samples);
  if (gan.precision != Precision::kFp32)
    fail(ErrorCode::kUsage,
         "run.precision is \"{}\", but privacy.noise_multiplier needs \"fp32\": rounding could exceed the clip",
         settings.text("run.precision"));
  if (gan.penalty || gan.relativistic)
    fail(ErrorCode::kUsage,
         "privacy.noise_multiplier clips what each real sample contributes to the loss, but a penalty on the "
         "discriminator's "
         "slope and "
         "the relativistic loss use real samples in other ways; leave them out");
  for (const Network::Step& step : gan.discriminator->steps())
    if (!step.parameters.empty() && !step.layer->supports_per_sample_norms())
      fail(ErrorCode::kUsage,
           "{} has weights; with privacy.noise_multiplier only dense and convolution layers without spectral_norm can "
           "have them, "
           "because each sample needs a gradient of its own",
           step.where);
  return true;
}

std::unique_ptr<DpSgd> DpSgd::make(const Settings& settings, const GanConfig& gan, std::shared_ptr<Device> device) {
  return enabled(settings, gan) ? std::unique_ptr<DpSgd>(new DpSgd(settings, gan, std::move(device))) : nullptr;
}

DpSgd::DpSgd(const Settings& settings, const GanConfig& gan, std::shared_ptr<Device> device)
    : shard_sizes_(gan.shard_sizes),
      batch_(gan.batch),
      local_steps_(gan.local_steps),
      max_rows_(max_drawn(gan.batch)),
      noise_(settings.number("privacy.noise_multiplier")),
      delta_(settings.number("privacy.delta")),
      clip_(static_cast<float>(settings.number("privacy.max_grad_norm"))),
      secret_(SecretRandom().bits()),
      accountant_(static_cast<double>(batch_) /
                      static_cast<double>(*std::min_element(shard_sizes_.begin(), shard_sizes_.end())),
                  noise_),
      device_(std::move(device)),
      positions_(device_, gan.workers * max_rows_),
      sq_norms_(device_, gan.workers * max_rows_),
      draws_(device_, 1),
      steps_(shard_sizes_.size()),
      max_steps_(local_steps_) {
  draws_.set(std::vector<uint64_t>{SecretRandom().bits() >> 18});  // a secret, too; there is room for 2^48
}

DpSgd::PoissonBatch DpSgd::sample(const std::vector<int64_t>& workers) {
  SecretRandom random;
  std::vector<std::vector<int32_t>> drawn;
  int64_t rows = 1;
  for (const int64_t worker : workers) {
    const auto m = static_cast<double>(shard_sizes_[worker]);
    const double log_left_out = std::log1p(-static_cast<double>(batch_) / m);
    std::vector<int32_t>& positions = drawn.emplace_back();
    // How many samples are passed over until the next one is geometrically distributed.
    for (double at = 0; std::ssize(positions) < max_rows_; ++at) {
      at += std::floor(std::log(random.uniform()) / log_left_out);
      if (at >= m) break;
      positions.push_back(static_cast<int32_t>(at));
    }
    rows = std::max(rows, std::ssize(positions));
  }
  std::vector<int32_t> positions;
  std::vector<float> sq_norms;
  for (std::vector<int32_t>& own : drawn) {
    sq_norms.resize(sq_norms.size() + own.size(), 0.f);
    own.resize(rows, 0);
    positions.insert(positions.end(), own.begin(), own.end());
    sq_norms.resize(positions.size(), std::numeric_limits<float>::infinity());
  }
  device_->upload(positions_.data(), positions.data(), positions.size() * sizeof(int32_t));
  device_->upload(sq_norms_.data(), sq_norms.data(), sq_norms.size() * sizeof(float));
  return {rows, {positions_.data(), rows}, {sq_norms_.data(), rows}};
}

BatchedModel::Noise DpSgd::noise() {
  device_->run(ops::Advance{draws_.data()});
  return {noise_ * clip_ / static_cast<double>(batch_),
          {.seed = secret_, .stream = static_cast<uint32_t>(RandomStream::kPrivacy), .iteration = draws_.data()}};
}

void DpSgd::account(const std::vector<int64_t>& workers, int64_t iteration) {
  if (std::exchange(latest_, iteration) != iteration) steps_before_ = steps_;
  for (const int64_t worker : workers) max_steps_ = std::max(max_steps_, ++steps_[worker] - steps_before_[worker]);
}

std::string DpSgd::fingerprint() const {
  return fmt::format("privacy.noise_multiplier {} in {} steps of {} from {} samples", noise_, local_steps_, batch_,
                     *std::min_element(shard_sizes_.begin(), shard_sizes_.end()));
}

DpSgd::Spent DpSgd::spent() const {
  const int64_t steps = *std::max_element(steps_.begin(), steps_.end()) + repeated_ * max_steps_;
  return {accountant_.epsilon(steps, delta_), delta_};
}

}  // namespace agon
