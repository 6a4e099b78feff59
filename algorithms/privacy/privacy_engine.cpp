#include "algorithms/privacy/privacy_engine.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <utility>

#include "engine/erase.h"
#include "engine/io/safetensors.h"
#include "engine/nn/per_sample_clipping.h"

namespace agon {
namespace {

// These keep the squared clipping norm and the noise far above the range where float underflows.
constexpr double kMinClip = 1e-12, kMinNoise = 1e-3;
constexpr const char* kReleaseNoiseKey = "privacy.embedding_noise_multiplier";
constexpr const char* kReleasePrefix = "release-of-worker-";

/// Returns an upper bound on the size of a Poisson sample with mean `batch`, from Bernstein's inequality.
int64_t max_batch_size(int64_t batch) {
  return batch + static_cast<int64_t>(12 * std::sqrt(static_cast<double>(batch))) + 24;
}

/// Throws Error(kUsage) if DP-SGD cannot train the discriminator.
void check_dp_sgd(const Settings& settings, const PrivacyEngine::Setup& setup) {
  if (setup.precision != Precision::kFp32)
    fail(ErrorCode::kUsage,
         "run.precision is \"{}\", but DP-SGD needs \"fp32\", the only precision of its per-sample gradients",
         settings.text("run.precision"));
  if (!setup.term_with_real_samples.empty())
    fail(ErrorCode::kUsage,
         "DP-SGD does not support {}, which uses real samples outside the clipped per-sample gradients; choose a "
         "pointwise loss and, of the gradient penalties, \"r2\"",
         setup.term_with_real_samples);
  PerSampleClipping::check(*setup.discriminator);
  if (const Network::Node* const node =
          setup.discriminator->find([](const Network::Node& node) { return node.traits.mixes_samples; }))
    fail(ErrorCode::kUsage,
         "{} mixes the samples of a batch, but DP-SGD needs the gradient of each sample alone; remove that layer, or "
         "use group_norm or layer_norm",
         node->spec.where);
}

}  // namespace

bool is_private(const Settings& settings) {
  const auto& options = settings.get<PrivacyOptions>();
  return options.epsilon > 0 || options.noise_multiplier > 0;
}

double read_embedding_noise(const Keys& keys) {
  return keys.number(
      kReleaseNoiseKey, 0, {0, 1e6},
      "Standard deviation of the noise on the workers' mean embeddings and class counts, as a multiple of their "
      "sensitivity; 0 derives it from privacy.epsilon. DP-SGD gets the rest of the budget.");
}

bool PrivacyEngine::enabled(const Settings& settings, const Setup& setup) {
  if (!is_private(settings)) return false;
  const auto& options = settings.get<PrivacyOptions>();
  if (options.noise_multiplier == 0)
    fail(ErrorCode::kUsage,
         "privacy.epsilon is set, but privacy.noise_multiplier is still 0; call auto_config() first");
  const auto require = [](const char* key, double value, double min) {
    if (value == 0)
      fail(ErrorCode::kUsage,
           "privacy.noise_multiplier needs {}, which is 0; set it, or set privacy.epsilon instead, from which all "
           "privacy keys follow",
           key);
    if (value < min) fail(ErrorCode::kUsage, "{} is {}, expected at least {}", key, value, min);
  };
  if (setup.discriminator) require("privacy.max_grad_norm", options.max_grad_norm, kMinClip);
  require("privacy.delta", options.delta, 0);
  if (setup.discriminator && setup.releases_statistic)
    require(kReleaseNoiseKey, options.embedding_noise_multiplier, kMinNoise);
  require("privacy.noise_multiplier", options.noise_multiplier, kMinNoise);
  for (const int64_t samples : setup.shard_sizes)
    if (options.delta * static_cast<double>(samples) >= 1)
      fail(ErrorCode::kUsage,
           "privacy.delta is {}, expected less than 1 / {} (a worker's sample count); a larger delta allows a whole "
           "sample to leak",
           options.delta, samples);
  if (setup.discriminator) check_dp_sgd(settings, setup);
  return true;
}

std::unique_ptr<PrivacyEngine> PrivacyEngine::make(const Settings& settings, const Setup& setup,
                                                   std::shared_ptr<Device> device, std::shared_ptr<BudgetGuard> guard) {
  if (!enabled(settings, setup)) return nullptr;
  if (!guard) fail(ErrorCode::kUsage, "expected a budget guard for a private run, got none");
  return std::unique_ptr<PrivacyEngine>(
      new PrivacyEngine(settings.get<PrivacyOptions>(), setup, std::move(device), std::move(guard)));
}

PrivacyEngine::PrivacyEngine(const PrivacyOptions& options, const Setup& setup, std::shared_ptr<Device> device,
                             std::shared_ptr<BudgetGuard> guard)
    : shard_sizes_(setup.shard_sizes),
      batch_(setup.batch),
      local_steps_(setup.discriminator ? setup.local_steps : 0),
      max_rows_(max_batch_size(setup.batch)),
      parameters_(setup.discriminator ? setup.discriminator->parameters() : 0),
      delta_(options.delta),
      max_grad_norm_(static_cast<float>(options.max_grad_norm)),
      clips_fakes_(options.clip_fakes),
      step_{static_cast<double>(batch_) / static_cast<double>(std::ranges::min(shard_sizes_)),
            options.noise_multiplier},
      release_noise_(!setup.discriminator       ? step_.noise_multiplier
                     : setup.releases_statistic ? options.embedding_noise_multiplier
                                                : 0),
      guard_(std::move(guard)),
      device_(std::move(device)),
      positions_(device_, std::ssize(shard_sizes_) * max_rows_),
      ids_(device_, std::ssize(shard_sizes_) * (max_rows_ + batch_)),
      nonce_(device_, 1),
      steps_(shard_sizes_.size()),
      steps_per_iteration_(local_steps_) {
  if (release_noise_ > 0) release_cost_ = Accountant(1, release_noise_);
  if (local_steps_ == 0) return;
  step_cost_ = Accountant(step_.sample_rate, step_.noise_multiplier);
  if (const double target = options.epsilon; target > 0)
    step_limit_ = release_cost_.affordable_steps(step_cost_, {target, delta_});
}

void PrivacyEngine::set_groups(std::map<int64_t, Groups> groups, bool everywhere) {
  groups_ = std::move(groups);
  per_group_ = everywhere;
}

const PrivacyEngine::Groups* PrivacyEngine::groups(int64_t worker) const {
  const auto found = groups_.find(worker);
  return found == groups_.end() ? nullptr : &found->second;
}

void PrivacyEngine::set_positions(std::vector<int64_t> counts) {
  population_ = std::move(counts);
  for (const auto& [worker, groups] : groups_) population_.at(worker) = std::ssize(groups);
  for (size_t n = 0; local_steps_ > 0 && n < population_.size(); ++n) {
    if (population_[n] <= std::max(max_rows_, shard_sizes_[n])) continue;
    const double rate = static_cast<double>(batch_) / static_cast<double>(shard_sizes_[n]);
    const double mean = rate * static_cast<double>(population_[n]), room = static_cast<double>(max_rows_) - mean;
    if (room <= 0 || room * room < 2 * std::log(1e20) * (mean * (1 - rate) + room / 3))  // Bernstein's inequality
      fail(ErrorCode::kUsage,
           "worker {} has {} samples, but DP-SGD expects about {}, as with balanced classes; use data.partition = "
           "\"iid\", or write the shards with agon data split and train with data.sites",
           n, population_[n], shard_sizes_[n]);
  }
}

void PrivacyEngine::set_replace_sensitivity(double sensitivity) {
  replace_sensitivity_ = sensitivity;
  if (release_noise_ > 0) release_cost_ = Accountant(1, release_noise_, sensitivity);
}

PrivacyEngine::PoissonBatch PrivacyEngine::sample(const std::vector<int64_t>& workers) {
  PoissonBatch batches;
  std::vector<std::vector<int32_t>> drawn;
  for (const int64_t worker : workers) {
    std::vector<int32_t>& positions = drawn.emplace_back();
    const int64_t step = steps_.at(worker);
    int64_t& taken = taken_.try_emplace(worker, step - 1 + skipped_iterations_ * steps_per_iteration_).first->second;
    batches.repeats.push_back(step <= taken);
    if (step <= taken) continue;
    taken = step;
    const auto m = static_cast<double>(shard_sizes_[worker]);
    guard_->spend(worker, {static_cast<double>(batch_) / m, step_.noise_multiplier});
    const double log_skip_probability = std::log1p(-static_cast<double>(batch_) / m);
    positions.reserve(max_rows_);  // Growing would leave copies behind.
    // The gap between two selected samples is geometrically distributed.
    for (double at = 0; std::ssize(positions) < max_rows_; ++at) {
      at += std::floor(std::log(random_.uniform()) / log_skip_probability);
      if (at >= static_cast<double>(population_[worker])) break;
      positions.push_back(static_cast<int32_t>(at));
    }
    if (const Groups* const members = groups(worker))
      for (int32_t& position : positions) position = (*members)[position][random_.bits() % (*members)[position].size()];
  }
  const int64_t R = std::ssize(workers);
  std::vector<int32_t> positions(R * max_rows_);
  for (int64_t r = 0; r < R; ++r) {
    batches.sizes.push_back(std::ssize(drawn[r]));
    std::ranges::copy(drawn[r], positions.begin() + r * max_rows_);
    erase_values(drawn[r]);
  }
  positions_.set(positions);
  erase_values(positions);
  batches.positions = {positions_.data(), max_rows_};
  batches.key = {
      .seed = secret_seed_, .stream = static_cast<uint32_t>(RandomStream::kPrivacy), .iteration = nonce_.data()};
  batches.ids = {ids_.data(), max_rows_ + batch_};
  if (noise_.size() < R * parameters_) noise_ = Buffer<double>(device_, R * parameters_);
  unused_noise_ = R;
  if (R == 0 || !device_->holds_data()) return batches;

  // All uploads of a step are here, because each one ends a CUDA graph.
  std::vector<uint32_t> ids(R * batches.ids.stride);
  for (uint32_t& id : ids) id = static_cast<uint32_t>(random_.bits() >> 40);  // RandomWords takes 24 bits
  ids_.set(ids);
  nonce_.set(std::vector{random_.bits() >> 16});
  std::vector<double> noise(R * parameters_);
  for (double& value : noise) value = SecureRandom::kStepsPerStddev * random_.normal();
  noise_.set(noise);
  erase_values(noise);
  return batches;
}

void PrivacyEngine::noisy_mean(const StridedPtr<double>& sums, const StridedPtr<float>& mean) {
  if (!sums) return;
  const int64_t R = std::exchange(unused_noise_, 0);
  if (R == 0) fail(ErrorCode::kRun, "internal error: DP-SGD has no fresh noise for this sum; please report this bug");
  device_->run(ops::NoisyMean{.replicas = R,  // It rounds as SecureRandom::add_noise() does.
                              .count = parameters_,
                              .sum = sums,
                              .y = mean,
                              .scale = 1 / static_cast<double>(batch_),
                              .noise = {noise_.data(), parameters_},
                              .step = step_.noise_multiplier * max_grad_norm_ / SecureRandom::kStepsPerStddev});
  fill_zeros(*device_, positions_.data(), R * max_rows_);
}

void PrivacyEngine::set_release_folder(std::string folder, std::string run_fingerprint) {
  release_folder_ = std::move(folder);
  run_fingerprint_ = std::move(run_fingerprint);
}

bool PrivacyEngine::has_releases(const std::string& folder) {
  std::error_code missing;
  return std::ranges::any_of(std::filesystem::directory_iterator(folder, missing), [](const auto& file) {
    return file.path().filename().string().starts_with(kReleasePrefix) && file.path().extension() == ".safetensors";
  });
}

std::vector<float> PrivacyEngine::release(int64_t worker, int64_t size,
                                          const std::function<std::vector<double>()>& statistic) {
  if (release_noise_ == 0)
    fail(ErrorCode::kUsage,
         "the algorithm releases a statistic, but does not declare the trait releases_statistic and {}",
         kReleaseNoiseKey);
  if (const auto known = releases_.find(worker); known != releases_.end()) return known->second;
  const std::string path =
      release_folder_.empty() ? "" : fmt::format("{}/{}{}.safetensors", release_folder_, kReleasePrefix, worker);
  if (std::filesystem::exists(path)) {
    const SafetensorsFile file = SafetensorsFile::open(path);
    file.verify();
    if (file.metadata("run") != run_fingerprint_ || file.at("values").shape != std::vector{size})
      fail(ErrorCode::kUsage,
           "{} was released with other settings or data; the privacy budget already spent cannot be reset: use the "
           "same ones, or start in another folder",
           path);
    return releases_[worker] = file.at("values", "F32", {size}).values<float>();
  }
  std::vector<double> exact = statistic();  // first, so that a kill during a long computation forfeits no budget
  if (std::ssize(exact) != size)
    fail(ErrorCode::kUsage, "release() expected a statistic of {} values, got {}", size, exact.size());
  guard_->spend(worker, {1, release_noise_, replace_sensitivity_});
  random_.add_noise(exact, release_noise_);
  const std::vector<float> noisy(exact.begin(), exact.end());
  if (!path.empty()) {
    SafetensorsWriter file;
    file.add("values", "F32", {size}, noisy.data());
    file.metadata("run", run_fingerprint_);
    make_folder(release_folder_);
    file.write(path);
  }
  return releases_[worker] = noisy;
}

void PrivacyEngine::account(const std::vector<int64_t>& workers, int64_t iteration) {
  if (std::exchange(last_iteration_, iteration) != iteration) steps_before_ = steps_;
  for (const int64_t worker : workers)
    steps_per_iteration_ = std::max(steps_per_iteration_, ++steps_[worker] - steps_before_[worker]);
}

std::string PrivacyEngine::fingerprint() const {
  if (local_steps_ == 0)
    return fmt::format("privacy.noise_multiplier {} in one release{}", release_noise_, per_group_ ? " per group" : "");
  return fmt::format("privacy.noise_multiplier {} in {} steps of {} from {} {}{}", step_.noise_multiplier, local_steps_,
                     batch_, std::ranges::min(shard_sizes_), per_group_ ? "groups" : "samples",
                     release_noise_ > 0 ? fmt::format(" and {} in one release", release_noise_) : "");
}

void PrivacyEngine::account_for_lead(int64_t iterations) {
  lead_steps_ = std::max(lead_steps_, std::ranges::max(steps_) + iterations * steps_per_iteration_);
}

int64_t PrivacyEngine::accounted_steps(int64_t at_least) const {
  return std::max(at_least, std::ranges::max(steps_)) + replayed_ * steps_per_iteration_;
}

int64_t PrivacyEngine::affordable_iterations() const {
  constexpr int64_t kUnlimited = int64_t{1} << 40;
  if (step_limit_ == INT64_MAX) return kUnlimited;
  return std::clamp<int64_t>((step_limit_ - accounted_steps()) / std::max(steps_per_iteration_, local_steps_), 0,
                             kUnlimited);
}

PrivacyEngine::Spent PrivacyEngine::spent() const {
  const int64_t steps = accounted_steps(lead_steps_);
  const Accountant total = Accountant(release_cost_).compose(step_cost_, steps);
  Spent spent{.epsilon = total.epsilon(delta_), .delta = delta_, .epsilon_replace = total.epsilon_replace(delta_)};
  if (per_group_) spent.unit = "group";
  if (release_noise_ > 0) spent.mechanisms.push_back({"embedding", {1, release_noise_, replace_sensitivity_}, 1});
  if (local_steps_ > 0) spent.mechanisms.push_back({"dp-sgd", step_, steps});
  return spent;
}

nlohmann::json PrivacyEngine::Spent::to_json() const {
  nlohmann::json list = nlohmann::json::array();
  for (const Use& use : mechanisms)
    list.push_back({{"name", use.name},
                    {"sample_rate", use.mechanism.sample_rate},
                    {"noise_multiplier", use.mechanism.noise_multiplier},
                    {"replace_sensitivity", use.mechanism.replace_sensitivity},
                    {"steps", use.steps}});
  return {{"epsilon", epsilon},
          {"epsilon_replace", epsilon_replace},
          {"delta", delta},
          {"unit", unit},
          {"mechanisms", list}};
}

}  // namespace agon
