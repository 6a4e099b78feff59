// The hyperparameters of R3GAN (Huang et al. 2024), from its authors' train.py. A narrower version divides all that
// they count in images by the same factor as the channels, and so keeps their schedules in iterations.
#include <cmath>
#include <nlohmann/json.hpp>

#include "algorithms/auto/auto_rules.h"
#include "algorithms/core/options.h"

namespace agon::auto_rules {

R3ganSettings r3gan_settings(const Problem& problem) {
  // gamma is 0.05, 2 and 150 at 32, 64 and 256 pixels. In between it follows a power law, and beyond the pixels.
  const double side = std::sqrt(problem.pixels());
  const double gamma = side < 64    ? 0.05 * std::pow(40, std::log2(side / 32))
                       : side < 256 ? 2 * std::pow(75, std::log2(side / 64) / 2)
                                    : 150 * problem.pixels() / (256 * 256);
  // Data that are smaller than CIFAR-10 get its augmentation, which is the strongest that was published.
  const double augmentation = side < 64 || problem.count < 50'000 ? 0.55 : 0.3;
  return {side < 64 ? 512. : 256., side < 64 ? 5e6 : 5e5, std::stod(fmt::format("{:.3g}", gamma)), augmentation};
}

void choose_r3gan_hyperparameters(Settings& settings, const Problem& problem) {
  const auto choose = [&](const std::string& key, const nlohmann::json& value) { set_default(settings, key, value); };
  const int64_t workers = config_of(settings).world.workers, discriminators = model_owners(settings);
  choose("algorithm.batch_size",
         std::clamp<int64_t>(problem.r3gan_batch / discriminators, 1, std::max<int64_t>(1, problem.count / workers)));
  choose("gan.latent_dim", R3ganSettings::kLatent);
  choose("gan.loss", "relativistic");
  for (const std::string network : {"generator.", "discriminator."}) {
    choose(network + "learning_rate", 2e-4);
    choose(network + "beta2", 0.9);
    choose(network + "schedule", "constant");
  }
  choose("discriminator.penalty_weight", r3gan_settings(problem).gamma);
  choose("discriminator.penalty_every", 1);
  // As in the MD-GAN paper, so that no discriminator overfits one shard.
  if (problem.is_iid && workers > 1 && discriminators == workers) choose("algorithm.swap_epochs", 1.0);
}

void choose_r3gan_schedule(Settings& settings, const Problem& problem, bool spends_budget) {
  const auto batch = static_cast<double>(model_owners(settings) * config_of(settings).algorithm.batch_size);
  double burn_in = R3ganSettings::kBurnIn * static_cast<double>(problem.r3gan_width) / R3ganSettings::kWidth / batch;
  if (spends_budget) burn_in = std::min(burn_in, static_cast<double>(iterations_of(settings)));
  set_default(settings, "gan.burn_in", std::llround(burn_in));
  if (const int64_t chosen = config_of(settings).gan.burn_in; chosen > 0) burn_in = static_cast<double>(chosen);
  const double decay = std::exp2(-R3ganSettings::kBurnIn / (r3gan_settings(problem).half_life * burn_in));
  set_default(settings, "generator.ema_decay", std::stod(fmt::format("{:.7f}", decay)));
}

}  // namespace agon::auto_rules
