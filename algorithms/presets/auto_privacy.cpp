// The settings that the preset `auto` derives from a target epsilon.
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/mean_embedding/mean_embedding.h"
#include "algorithms/plan/plan.h"
#include "algorithms/presets/auto_rules.h"
#include "algorithms/presets/resolve_settings.h"
#include "engine/config/toml.h"

namespace agon {
namespace auto_rules {
namespace {

using nlohmann::json;

constexpr const char* kEmbeddingNoise = "privacy.embedding_noise_multiplier";

/// Returns whether the budget is split between a release and DP-SGD.
bool splits_budget(const Settings& settings) {
  return algorithm_of(settings).releases_statistic && algorithm_of(settings).has_discriminators;
}

/// Returns privacy.epsilon, and privacy.delta or its default. Throws Error(kUsage) if they make no sense for `data`.
PrivacyBudget privacy_target(const Settings& settings, const DataShape& data) {
  const double epsilon = config_of(settings).privacy.epsilon, delta = config_of(settings).privacy.delta;
  if (epsilon < 0.01)
    fail(ErrorCode::kUsage,
         "privacy.epsilon is {:g}, which cannot be reached; expected at least 0.01 (1 is strict, and 10 is weak)",
         epsilon);
  if (data.summaries == 0 && delta * static_cast<double>(data.count) >= 1)  // Summaries are checked one by one.
    fail(ErrorCode::kUsage,
         "privacy.delta is {}, expected less than 1 / {} (the number of samples); a larger delta allows a whole sample "
         "to leak",
         delta, data.count);
  return {epsilon, delta > 0 ? delta : default_delta(data.count)};
}

/// Returns the samples per class over the noise in a sum over all workers, if one release spent the whole budget. The
/// quality of a private generator depends mostly on this ratio.
double signal_to_noise(const Settings& settings, const DataShape& data, int64_t workers, PrivacyBudget budget) {
  const int64_t classes = config_of(settings).gan.conditional == "no" ? 1 : std::max<int64_t>(1, data.classes);
  return static_cast<double>(data.count) / static_cast<double>(classes) /
         (calibrate_noise(budget.epsilon, budget.delta) * std::sqrt(static_cast<double>(workers)));
}

/// Sets `key` to `noise`, rounded up to four digits. Throws Error(kUsage) if it is infinite.
void set_noise(Settings& settings, const char* key, double noise) {
  if (!(noise < 1e5))
    fail(ErrorCode::kUsage,
         "privacy.epsilon = {:g} cannot be reached at privacy.delta = {:g} with any {}; raise one of them{}",
         config_of(settings).privacy.epsilon, config_of(settings).privacy.delta, key,
         splits_budget(settings) ? fmt::format(", or {}", kEmbeddingNoise) : "");
  const double unit = std::pow(10, std::floor(std::log10(noise)) - 3);
  settings.set(fmt::format("{}={:.3e}", key, std::ceil(noise / unit) * unit));
}

}  // namespace

bool has_warm_start(const Settings& settings) {
  return algorithm_of(settings).warm_starts && settings.get<WarmStartOptions>().steps > 0;
}

bool needs_privacy_keys(const Settings& settings) {
  const PrivacyOptions& privacy = config_of(settings).privacy;
  return privacy.epsilon > 0 && (privacy.noise_multiplier == 0 || privacy.delta == 0 ||
                                 (splits_budget(settings) && privacy.embedding_noise_multiplier == 0) ||
                                 (algorithm_of(settings).has_discriminators && privacy.max_grad_norm == 0));
}

void choose_privacy_keys(Settings& settings, const Problem& problem, const DataShape& data) {
  constexpr double kEmbeddingShare = 0.2;  // of the Renyi divergence
  const PrivacyBudget target = privacy_target(settings, data);
  settings.set("privacy.delta=" + to_toml(target.delta));
  const double noise = calibrate_noise(target.epsilon, target.delta);
  if (config_of(settings).privacy.noise_multiplier == 0) set_noise(settings, "privacy.noise_multiplier", noise);
  if (splits_budget(settings) && config_of(settings).privacy.embedding_noise_multiplier == 0)
    set_noise(settings, kEmbeddingNoise, noise / std::sqrt(has_warm_start(settings) ? kEmbeddingShare : 0.01));
  set_default(settings, "run.evaluate_every", 0);  // Epsilon does not cover scores.
  if (!problem.is_gan) return;
  if (config_of(settings).privacy.max_grad_norm == 0) settings.set("privacy.max_grad_norm=2");
  set_default(settings, "privacy.clip_fakes", true);
  // Larger batches have less noise per sample, so a larger budget buys those, and about 600 iterations of dp-gan.
  const int64_t smallest = smallest_shard(settings, data);
  const auto affordable = static_cast<int64_t>(100 * problem.relative_tflop()) / config_of(settings).world.workers;
  set_default(settings, "algorithm.batch_size",
              std::clamp<int64_t>(std::min(affordable, smallest / 16), std::min<int64_t>(smallest, 16), 1024));
}

void calibrate(Settings& settings, const DataShape& data) {
  const PrivacyBudget target = privacy_target(settings, data);
  Accountant others;
  const auto add = [&](const GaussianMechanism& other) { others.compose({other.sample_rate, other.noise_multiplier}); };
  if (splits_budget(settings)) add({1, config_of(settings).privacy.embedding_noise_multiplier});
  double sample_rate = 1;
  int64_t steps = 1;
  if (algorithm_of(settings).has_discriminators) {
    Settings unlimited = settings;
    unlimited.set("privacy.epsilon=0");
    const json dp_sgd = plan(unlimited, data)["privacy"]["mechanisms"].back();
    sample_rate = dp_sgd["sample_rate"];
    steps = dp_sgd["steps"];
    // If workers take turns, the budget must still allow a turn of the busiest in the last iterations.
    const int64_t L = config_of(settings).algorithm.local_steps;
    if (steps != L * iterations_of(settings)) steps += 2 * L;
  }
  set_noise(settings, "privacy.noise_multiplier",
            calibrate_noise(target.epsilon, target.delta, sample_rate, steps, others));
}

std::vector<std::string> privacy_warnings(const Settings& settings, const DataShape& shape) {
  const DataShape data = in_records(settings, shape);
  std::vector<std::string> warnings;
  if (config_of(settings).privacy.unit == "image" && data.largest_group > 1) {
    const json spent = plan(settings, shape)["privacy"];
    Accountant total;
    for (const json& use : spent["mechanisms"])
      total.compose({use["sample_rate"], use["noise_multiplier"]}, use["steps"]);
    warnings.push_back(unused_groups_warning(total, spent["delta"], data.largest_group, "privacy.unit = \"image\""));
  }
  if (config_of(settings).run.evaluate_every > 0 && data.workers.empty())
    warnings.push_back(
        "the scores compare with real samples, which epsilon does not cover; do not release them, or set "
        "run.evaluate_every to 0");
  if (config_of(settings).privacy.epsilon == 0) return warnings;
  if (const std::string reason = too_few_samples(settings, data, privacy_target(settings, data)); !reason.empty())
    warnings.push_back(reason);
  return warnings;
}

}  // namespace auto_rules

std::string unused_groups_warning(const Accountant& spent, double delta, int64_t largest_group, const char* cause) {
  return fmt::format(
      "with {}, epsilon {:.3g} holds for one image; for the largest group (patient), which has {} images, the bound is "
      "{:.4g}; remove it to protect groups",
      cause, spent.epsilon(delta), largest_group, spent.for_group_of(largest_group).epsilon(delta));
}

std::string too_few_samples(const Settings& settings, const DataShape& shape, PrivacyBudget budget) {
  constexpr double kMinSignalToNoise = 50;
  const DataShape data = in_records(settings, shape);
  const int64_t workers = data.summaries > 0     ? data.summaries
                          : data.workers.empty() ? config_of(settings).world.workers
                                                 : std::ssize(data.workers);
  const double ratio = auto_rules::signal_to_noise(settings, data, workers, budget);
  if (ratio >= kMinSignalToNoise) return "";
  return fmt::format(
      "{} {} are too few for privacy.epsilon = {:.3g}, so expect mostly noise; useful samples need about {:.0f}, "
      "or a larger epsilon{}",
      data.count, is_per_group(data) ? "groups (patients)" : "samples", budget.epsilon,
      100 * std::ceil(static_cast<double>(data.count) * kMinSignalToNoise / ratio / 100),
      workers > 1 ? fmt::format(", or fewer than {} workers, each of which adds its own noise", workers) : "");
}

}  // namespace agon
