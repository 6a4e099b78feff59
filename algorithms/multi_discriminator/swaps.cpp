#include "algorithms/multi_discriminator/swaps.h"

#include <algorithm>

#include "algorithms/core/choices.h"

namespace agon {

std::vector<Settings::Option> Swaps::options() {
  return {{"algorithm.swap_epochs",
           "1.0",
           "Number of local epochs E between discriminator swaps, counting one batch per iteration; 0 disables swaps.",
           {"every-iteration"},
           /*trial_value=*/"0.5"},
          {"algorithm.swap", "\"derangement\"",
           "Where discriminators go in a swap if every worker has one: along a random cycle (derangement), within "
           "random pairs, to the next worker (ring), or to independently drawn workers (uniform).",
           choice_names(kSwapChoices)},
          {"algorithm.swap_optimizer_state", "\"keep\"",
           "What happens to a discriminator's optimizer state in a swap: the worker keeps it, it is transferred with "
           "the weights, or it is reset.",
           choice_names(kSwapOptimizerStateChoices)}};
}

Settings::Option Swaps::count_option() {
  return {"algorithm.discriminators", "0",
          "Number of discriminators, which move to random workers at each swap if there are fewer than workers; 0 "
          "means one per worker."};
}

namespace {

int64_t read_discriminators(const Settings& settings, int64_t workers) {
  const char* const key = "algorithm.discriminators";
  const int64_t count = settings.has(key) ? settings.integer(key, 0, workers) : 0;
  if (count == 0 || count == workers) return workers;
  if (settings.text("algorithm.swap_optimizer_state") == "keep")
    fail(ErrorCode::kUsage,
         "algorithm.discriminators is {}, fewer than the {} workers, so a discriminator's next owner has no optimizer "
         "state for it; set algorithm.swap_optimizer_state to \"transfer\" or \"reset\"",
         count, workers);
  if (!settings.raw("world.crash").empty() || !settings.raw("world.join").empty() ||
      settings.is_text("world.crash_every") || settings.integer("world.crash_every", 0) > 0)
    fail(ErrorCode::kUsage,
         "algorithm.discriminators is {}, fewer than the {} workers, which does not support scheduled failures or "
         "joins; remove world.crash, world.crash_every and world.join",
         count, workers);
  return count;
}

}  // namespace

Swaps::Swaps(TrainContext& context)
    : context_(context),
      period_(context.settings().is_text("algorithm.swap_epochs")
                  ? 1
                  : epoch_iterations(context.gan().mean_shard_size(),
                                     context.settings().number("algorithm.swap_epochs", 0, 1e9), context.gan().batch)),
      kind_(context.settings().choice("algorithm.swap", kSwapChoices)),
      optimizer_state_(context.settings().choice("algorithm.swap_optimizer_state", kSwapOptimizerStateChoices)),
      discriminators_(read_discriminators(context.settings(), context.gan().workers)) {
  if (const char* key = "algorithm.discriminators"; context.settings().has(key) && context.settings().integer(key) > 0)
    context.fix_models(discriminators_);
  if (discriminators_ == context.gan().workers) return;
  max_local_ = std::min(discriminators_, std::ssize(context.membership().local_workers()));
  context.world().set_owners(sample_owners(discriminators_));
}

std::vector<int64_t> Swaps::sample_owners(int64_t count) const {
  std::vector<int64_t> order = context_.membership().alive();
  context_.rng().shared_random(RandomStream::kMixing).shuffle(order);
  order.resize(std::min(count, std::ssize(order)));
  return order;
}

bool Swaps::due(int64_t iterations_per_step) const {
  return context_.trace().due(iterations_per_step * period_) && context_.membership().size() > 1;
}

void Swaps::exchange(Discriminators& D) {
  World& world = context_.world();
  const int64_t count = std::ssize(world.membership().owners());
  if (discriminators_ < context_.gan().workers) {
    context_.state().migrate(D.model(), sample_owners(count), optimizer_state_ == OptimizerState::kTransfer);
    if (optimizer_state_ == OptimizerState::kReset) D.model().optimizer().reset();
    return;
  }
  HostRandom random = world.rng().shared_random(RandomStream::kMixing);
  world.mix(D.model(), Mixing::swap(swap_targets(kind_, count, random)), MessageKind::kDiscriminators, Route::kPeers,
            optimizer_state_);
}

}  // namespace agon
