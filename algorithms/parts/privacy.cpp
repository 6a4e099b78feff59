#include "algorithms/parts/privacy.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "algorithms/parts/stage.h"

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
      if (getentropy(words_, sizeof(words_)) != 0) fail(Fault::kRun, "the system gives no random numbers");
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
int64_t most_drawn(int64_t batch) {
  return batch + static_cast<int64_t>(12 * std::sqrt(static_cast<double>(batch))) + 24;
}

}  // namespace

std::vector<Settings::Option> Privacy::options() {
  return {{"privacy.noise", "0.0", "noise on real samples' gradients, as a multiple of privacy.clip; 0: none"},
          {"privacy.clip", "0.0", "with privacy.noise: the norm to which each real sample's gradient is clipped"},
          {"privacy.delta", "0.0", "the probability with which epsilon may be exceeded; less than 1 / samples"}};
}

bool Privacy::wanted(const Settings& settings, const Game& game) {
  if (settings.number("privacy.noise", 0, 1e6) == 0) return false;
  for (const char* key : {"privacy.clip", "privacy.delta"})
    if (settings.number(key, 0, 1e6) == 0)
      fail(Fault::kUsage, "privacy.noise needs {}, which is 0; 1 and 1e-5 are usual for clip and delta", key);
  settings.number("privacy.clip", kMinClip, 1e6);
  settings.number("privacy.noise", kMinNoise, 1e6);
  const double delta = settings.number("privacy.delta", 0, 0.5);
  for (const int64_t samples : game.shard_sizes)
    if (delta * static_cast<double>(samples) >= 1)
      fail(Fault::kUsage, "privacy.delta is {}, expected less than 1 / {}, the samples of a worker: it could tell one",
           delta, samples);
  if (game.precision != Precision::kFp32)
    fail(Fault::kUsage, "run.precision is \"{}\", but privacy.noise needs \"fp32\": rounding could exceed the clip",
         settings.text("run.precision"));
  if (game.penalty || game.relativistic)
    fail(Fault::kUsage,
         "privacy.noise clips what each real sample contributes to the loss, but a penalty on the discriminator's "
         "slope and "
         "the relativistic loss use real samples in other ways; leave them out");
  for (const Network::Step& step : game.discriminator->steps())
    if (!step.parameters.empty() && !step.layer->gives_norms())
      fail(Fault::kUsage,
           "{} has weights; with privacy.noise only dense and convolution layers without spectral_norm can have them, "
           "because each sample needs a gradient of its own",
           step.where);
  return true;
}

std::unique_ptr<Privacy> Privacy::make(const Settings& settings, const Game& game, std::shared_ptr<Device> device) {
  return wanted(settings, game) ? std::unique_ptr<Privacy>(new Privacy(settings, game, std::move(device))) : nullptr;
}

Privacy::Privacy(const Settings& settings, const Game& game, std::shared_ptr<Device> device)
    : shard_sizes_(game.shard_sizes),
      batch_(game.batch),
      local_steps_(game.local_steps),
      most_rows_(most_drawn(game.batch)),
      noise_(settings.number("privacy.noise")),
      delta_(settings.number("privacy.delta")),
      clip_(static_cast<float>(settings.number("privacy.clip"))),
      secret_(SecretRandom().bits()),
      accountant_(static_cast<double>(batch_) /
                      static_cast<double>(*std::min_element(shard_sizes_.begin(), shard_sizes_.end())),
                  noise_),
      device_(std::move(device)),
      positions_(device_, game.workers * most_rows_),
      squares_(device_, game.workers * most_rows_),
      draws_(device_, 1),
      steps_(shard_sizes_.size()),
      most_steps_(local_steps_) {
  draws_.set(std::vector<uint64_t>{SecretRandom().bits() >> 18});  // a secret, too; there is room for 2^48
}

Privacy::Draw Privacy::draw(const std::vector<int64_t>& workers) {
  SecretRandom random;
  std::vector<std::vector<int32_t>> drawn;
  int64_t rows = 1;
  for (const int64_t worker : workers) {
    const auto m = static_cast<double>(shard_sizes_[worker]);
    const double log_left_out = std::log1p(-static_cast<double>(batch_) / m);
    std::vector<int32_t>& positions = drawn.emplace_back();
    // How many samples are passed over until the next one is geometrically distributed.
    for (double at = 0; std::ssize(positions) < most_rows_; ++at) {
      at += std::floor(std::log(random.uniform()) / log_left_out);
      if (at >= m) break;
      positions.push_back(static_cast<int32_t>(at));
    }
    rows = std::max(rows, std::ssize(positions));
  }
  std::vector<int32_t> positions;
  std::vector<float> squares;
  for (std::vector<int32_t>& own : drawn) {
    squares.resize(squares.size() + own.size(), 0.f);
    own.resize(rows, 0);
    positions.insert(positions.end(), own.begin(), own.end());
    squares.resize(positions.size(), std::numeric_limits<float>::infinity());
  }
  device_->upload(positions_.data(), positions.data(), positions.size() * sizeof(int32_t));
  device_->upload(squares_.data(), squares.data(), squares.size() * sizeof(float));
  return {rows, {positions_.data(), rows}, {squares_.data(), rows}};
}

Fleet::Noise Privacy::noise() {
  device_->run(ops::Advance{draws_.data()});
  return {noise_ * clip_ / static_cast<double>(batch_),
          {.seed = secret_, .stream = static_cast<uint32_t>(RandomStream::kPrivacy), .iteration = draws_.data()}};
}

void Privacy::charge(const std::vector<int64_t>& workers, int64_t iteration) {
  if (std::exchange(latest_, iteration) != iteration) steps_before_ = steps_;
  for (const int64_t worker : workers) most_steps_ = std::max(most_steps_, ++steps_[worker] - steps_before_[worker]);
}

std::string Privacy::terms() const {
  return fmt::format("privacy.noise {} in {} steps of {} from {} samples", noise_, local_steps_, batch_,
                     *std::min_element(shard_sizes_.begin(), shard_sizes_.end()));
}

Privacy::Spent Privacy::spent() const {
  const int64_t steps = *std::max_element(steps_.begin(), steps_.end()) + repeated_ * most_steps_;
  return {accountant_.epsilon(steps, delta_), delta_};
}

}  // namespace agon
