// Local training with periodic mixing, shared by FedAvg (FL-GAN, FedGAN, FeGAN) and gossip.
#include "algorithms/federated/rounds.h"

#include <algorithm>

#include "algorithms/federated/scheduling.h"
#include "engine/distributed/local_replicas.h"

namespace agon {
namespace {

/// Returns the iterations per communication round, or 0 if there are no rounds.
int64_t read_round_length(const TrainContext& context) {
  const auto& options = context.settings().get<RoundOptions>();
  if (options.iterations > 0) return options.iterations;
  return epoch_iterations(context.gan().mean_shard_size(), options.epochs, context.gan().batch);
}

/// Returns how many workers a process trains at a time, or 0 for all at once. Throws Error(kUsage) for settings that
/// training in chunks does not support.
int64_t read_chunk_size(const TrainContext& context) {
  const auto& options = context.settings().get<RoundOptions>();
  const int64_t chunk_size = options.workers_per_chunk;
  if (chunk_size >= context.gan().workers || chunk_size == 0) return 0;
  const auto reject = [&](const std::string& reason) {
    fail(ErrorCode::kUsage,
         "algorithm.workers_per_chunk is {}, which trains chunks of workers for a whole round at a time, but {}",
         chunk_size, reason);
  };
  if (options.optimizer_state != OptimizerState::kReset) reject("algorithm.optimizer_state is not \"reset\"");
  if (read_round_length(context) == 0) reject("there are no rounds; set algorithm.round_iterations");
  if (!context.config().world.join.empty()) reject("world.join lets workers join within a round");
  if (context.config().generator.ema_decay > 0)
    reject("generator.ema_decay needs all generators after every iteration");
  if (context.config().gan.burn_in > 0) reject("gan.burn_in is not 0");
  if (context.gan().objective.find([](const Objective::Entry& term) { return term.every > 1; }))
    reject("discriminator.penalty_every is not 1");
  return chunk_size;
}

}  // namespace

RoundGans::RoundGans(TrainContext& context, Route route, bool restarts, double client_fraction)
    : context_(context),
      optimizer_state_(context.settings().get<RoundOptions>().optimizer_state),
      model_precision_(read_model_bits(context.settings())),
      round_length_(read_round_length(context)),
      chunk_size_(read_chunk_size(context)),
      gan_(context),
      G_(gan_.add_generator(Place::kWorkers, model_options())),
      D_(gan_.add_discriminator(Place::kWorkers, model_options())) {
  if (route == Route::kServer) {
    aggregation_.emplace(context, selected_count(client_fraction, fewest_alive_workers(context)), "round");
    average_generator_ = gan_.add_generator(Place::kServer, {.name = "average", .trains = false});
    // The server keeps the discriminators' average only to restart from it, or to validate or robustly aggregate
    // models.
    if (restarts || context.world().screening() || aggregation_->rule() != Aggregation::Rule::kMean)
      average_discriminator_ =
          gan_.add_discriminator(Place::kServer, {.name = "average discriminator", .trains = false});
  }
  if (chunk_size_ == 0) return;
  stored_ = {
      gan_.add_generator(Place::kWorkers, {.name = "generators at rest", .trains = false, .is_shared = true}),
      gan_.add_discriminator(Place::kWorkers, {.name = "discriminators at rest", .trains = false, .is_shared = true})};
  context.state().add("trained until", trained_until_, 0, INT32_MAX);
}

GanModelOptions RoundGans::model_options() const {
  if (chunk_size_ == 0) return {.is_shared = has_rounds()};
  return {.replicas = std::min(chunk_size_, std::ssize(context_.membership().local_workers())),
          .lifetime = StateRegistry::Lifetime::kIteration};
}

bool RoundGans::train_step() {
  World& world = context_.world();
  const bool ends_round = world.every(round_length_);
  const bool ends_run = world.iteration() == context_.schedule().last();
  if (!stored_) {
    gan_.train(G_, D_);
  } else {
    // In chunks, all iterations of a round run at its end.
    if (ends_round || ends_run) train_in_chunks();
    // The run may end within a round, so a dry run must not skip its last iteration.
    if (!ends_run) world.trace().mark_change_at(context_.schedule().last());
  }
  return ends_round;
}

void RoundGans::train_in_chunks() {
  World& world = context_.world();
  const int64_t now = world.iteration();
  const auto train_chunk = [&] {
    G_.copy_from(stored_->generators);
    D_.copy_from(stored_->discriminators);
    for (const Model& model : {G_, D_}) model.reset_optimizer();
    for (int64_t i = trained_until_ + 1; i <= now; ++i) {
      for (const Model& model : {G_, D_}) LocalReplicas(model).follow_schedule(context_.schedule().position(i));
      world.rng().with_iteration(i, [&] { gan_.train(G_, D_); });
    }
    stored_->generators.copy_from(G_);
    stored_->discriminators.copy_from(D_);
  };
  world.on(world.membership().owners(), train_chunk, chunk_size_);
  trained_until_ = now;
}

void RoundGans::end_round(const std::function<void(const Model&, bool)>& mix) {
  context_.trace().concurrently([&] {
    for (const bool are_generators : {true, false}) {
      const Model& models = are_generators ? generators() : discriminators();
      mix(models, are_generators);
      // Workers that have received no model reset their optimizers too.
      if (optimizer_state_ == OptimizerState::kReset && !stored_) models.reset_optimizer();
    }
  });
}

void RoundGans::mix(const Mixing& generators, const Mixing& discriminators) {
  const OptimizerState state = optimizer_state_ == OptimizerState::kReset ? OptimizerState::kKeep : optimizer_state_;
  end_round([&](const Model& models, bool are_generators) {
    context_.world().mix(models, are_generators ? generators : discriminators, {Route::kPeers, state});
  });
}

void RoundGans::average(const Mixing& matrix, int64_t clients) {
  const bool transfers_optimizer_state = optimizer_state_ == OptimizerState::kTransfer;
  const AverageOptions options{transfers_optimizer_state, model_precision_, aggregation_->over(clients)};
  end_round([&](const Model& models, bool are_generators) {
    if (const std::optional<Model>& server = are_generators ? average_generator_ : average_discriminator_)
      context_.world().average(models, matrix, *server, options);
    else
      context_.world().mix(
          models, matrix,
          {Route::kServer, transfers_optimizer_state ? optimizer_state_ : OptimizerState::kKeep, model_precision_});
  });
}

void RoundGans::restart() {
  World& world = context_.world();
  world.trace().concurrently([&] {
    world.broadcast(*average_generator_, G_, model_precision_);
    world.broadcast(*average_discriminator_, D_, model_precision_);
  });
}

}  // namespace agon
