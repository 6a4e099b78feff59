#include "algorithms/multi_discriminator/swaps.h"

#include <algorithm>

namespace agon {

std::vector<Settings::Option> Swaps::options() {
  return {{"algorithm.swap_epochs", "1.0", "E: local epochs between swaps, of one batch an iteration; 0: never"},
          {"algorithm.swap",
           "\"derangement\"",
           "whom a discriminator goes to, if every worker has one",
           {"derangement", "pairwise", "ring", "uniform"}},
          {"algorithm.swap_optimizer_state", "\"keep\"", "Adam's moments on a swap", {"keep", "transfer", "reset"}}};
}

Settings::Option Swaps::count_option() {
  return {"algorithm.discriminators", "0", "how many discriminators move among the workers; 0: one at each"};
}

namespace {

int64_t read_discriminators(const Settings& settings, int64_t workers) {
  const char* const key = "algorithm.discriminators";
  const int64_t count = settings.has(key) ? settings.integer(key, 0, workers) : 0;
  if (count == 0 || count == workers) return workers;
  if (settings.text("algorithm.swap_optimizer_state") == "keep")
    fail(
        ErrorCode::kUsage,
        "algorithm.discriminators is {}, fewer than the {} workers, so that a discriminator's next host has no moments "
        "for it; set algorithm.swap_optimizer_state to \"travel\" or \"reset\"",
        count, workers);
  if (!settings.raw("world.crash").empty() || !settings.raw("world.join").empty() ||
      settings.is_text("world.crash_every") || settings.integer("world.crash_every", 0) > 0)
    fail(ErrorCode::kUsage,
         "algorithm.discriminators is {}, fewer than the {} workers, and such runs know no faults by schedule; leave "
         "world.crash, crash_every and join out",
         count, workers);
  return count;
}

}  // namespace

Swaps::Swaps(TrainContext& context)
    : context_(context),
      every_(epoch_iterations(context.shards().mean_size(), context.settings().number("algorithm.swap_epochs", 0, 1e9),
                              context.gan().batch)),
      kind_(context.settings().choice<SwapKind>("algorithm.swap")),
      moments_(context.settings().choice<OptimizerState>("algorithm.swap_optimizer_state")),
      discriminators_(read_discriminators(context.settings(), context.gan().workers)) {
  if (discriminators_ == context.gan().workers) return;
  max_local_ = std::min(discriminators_, std::ssize(context.membership().local_workers()));
  context.world().set_owners(owners(discriminators_));
}

/// Random ones of the living.
std::vector<int64_t> Swaps::owners(int64_t count) const {
  std::vector<int64_t> order = context_.membership().alive();
  context_.rng().shared_random(RandomStream::kMixing).shuffle(order);
  order.resize(std::min(count, std::ssize(order)));
  return order;
}

bool Swaps::due(int64_t turns) const {
  return context_.trace().due(turns * every_) && context_.membership().size() > 1;
}

void Swaps::exchange(Discriminators& D) {
  World& world = context_.world();
  const int64_t count = std::ssize(world.membership().owners());
  if (discriminators_ < context_.gan().workers) {
    context_.state().migrate(D.model(), owners(count), moments_ == OptimizerState::kTransfer);
    if (moments_ == OptimizerState::kReset) D.model().reset_optimizers();
    return;
  }
  HostRandom random = world.rng().shared_random(RandomStream::kMixing);
  world.mix(D.model(), Mixing::swap(swap_targets(kind_, count, random)), MessageKind::kDiscriminators, Route::kPeers,
            moments_);
}

}  // namespace agon
