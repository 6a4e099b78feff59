#include "algorithms/multi_discriminator/swaps.h"

#include <algorithm>

#include "algorithms/core/options.h"
#include "algorithms/federated/turn_floor.h"

namespace agon {
namespace {

/// Returns the number of discriminators: `count`, or `workers` if `count` is 0. Throws Error(kUsage) if it exceeds the
/// workers, or if it is smaller and other settings do not allow that.
int64_t checked_count(const Settings& settings, int64_t count, int64_t workers) {
  if (at_most(workers, "algorithm.discriminators", count) == 0 || count == workers) return workers;
  if (settings.get<SwapOptions>().optimizer_state == OptimizerState::kKeep)
    fail(ErrorCode::kUsage,
         "algorithm.discriminators is {}, fewer than the {} workers, so a discriminator's next owner has no optimizer "
         "state for it; set algorithm.swap_optimizer_state to \"transfer\" or \"reset\"",
         count, workers);
  const RunConfig::World& world = config_of(settings).world;
  if (!world.crash.empty() || !world.join.empty() || !world.crash_every.word.empty() || world.crash_every.value > 0)
    fail(ErrorCode::kUsage,
         "algorithm.discriminators is {}, fewer than the {} workers, which does not support scheduled failures or "
         "joins; remove world.crash, world.crash_every and world.join",
         count, workers);
  return count;
}

}  // namespace

Swaps::Swaps(TrainContext& context, int64_t discriminators)
    : context_(context),
      options_(context.settings().get<SwapOptions>()),
      period_(options_.epochs.word == "every-iteration"
                  ? 1
                  : epoch_iterations(context.gan().mean_shard_size(), options_.epochs.value, context.gan().batch)),
      discriminators_(checked_count(context.settings(), discriminators, context.gan().workers)) {
  if (discriminators > 0) context.state().fix_models(discriminators_);
  if (discriminators_ == context.gan().workers) return;
  max_local_ = std::min(discriminators_, std::ssize(context.membership().local_workers()));
  floor_ = std::make_shared<TurnFloor>(context, discriminators_);
  context.world().set_owners(sample_owners(discriminators_));
}

std::vector<int64_t> Swaps::sample_owners(int64_t count) {
  std::vector<int64_t> order = context_.membership().alive();
  context_.rng().shared_random(RandomStream::kMixing).shuffle(order);
  order.resize(std::min(count, std::ssize(order)));
  const int64_t swaps = period_ > 0 ? context_.world().iteration() / period_ : 0;
  return floor_->take_turns(swaps + 1, std::move(order));
}

int64_t Swaps::min_iterations(int64_t turns) const {
  if (!floor_) return 1;
  if (period_ == 0)
    fail(ErrorCode::kUsage,
         "algorithm.swap_epochs is 0, so only {} of the {} workers would ever hold a discriminator; pass --set "
         "algorithm.swap_epochs=every-iteration",
         discriminators_, context_.gan().workers);
  return (floor_->rounds_for(turns) - 1) * period_ + 1;
}

bool Swaps::due(int64_t iterations_per_step) const {
  return context_.world().every(iterations_per_step * period_) && context_.membership().size() > 1;
}

void Swaps::exchange(const Model& D) {
  World& world = context_.world();
  const int64_t count = std::ssize(world.membership().owners());
  // With fewer discriminators than workers, they move to a new random subset of the workers.
  if (discriminators_ < context_.gan().workers) {
    context_.state().migrate(D.batched(), sample_owners(count), options_.optimizer_state == OptimizerState::kTransfer);
    if (options_.optimizer_state == OptimizerState::kReset) D.reset_optimizer();
    return;
  }
  world.exchange(D, options_.kind, options_.optimizer_state);
}

}  // namespace agon
