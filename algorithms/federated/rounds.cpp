// Local training with periodic mixing, shared by FedAvg (FL-GAN, FedGAN, FeGAN) and gossip.
#include "algorithms/federated/rounds.h"

#include <algorithm>

namespace agon {
namespace {

int64_t read_round_length(const TrainContext& context) {
  const auto& options = context.settings().get<RoundOptions>();
  if (options.iterations > 0) return options.iterations;
  return epoch_iterations(context.gan().mean_shard_size(), options.epochs, context.gan().batch);
}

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

RoundGans::RoundGans(TrainContext& context, Route route, bool restarts)
    : context_(context),
      optimizer_state_(context.settings().get<RoundOptions>().optimizer_state),
      model_precision_(read_model_bits(context.settings())),
      round_length_(read_round_length(context)),
      chunk_size_(read_chunk_size(context)),
      gans_(context, std::min(chunk_size_, std::ssize(context.membership().local_workers())),
            chunk_size_ > 0 ? StateRegistry::Lifetime::kIteration : StateRegistry::Lifetime::kRun) {
  const auto add_stored = [&](const char* name, std::shared_ptr<const Network> network, ModelOptions options,
                              Place place = Place::kWorkers) -> BatchedModel& {
    options.trains = false;
    return context.add_model(name, std::move(network), options, place, context.membership().local_workers());
  };
  const GanConfig& gan = context.gan();
  if (route == Route::kServer) {
    aggregation_.emplace(context, gan.workers, "round");
    average_generator_ = &add_stored("average", gan.generator.network, gan.generator_options, Place::kServer);
    if (restarts || context.world().screening() || aggregation_->rule() != Aggregation::Rule::kMean)
      average_discriminator_ =
          &add_stored("average discriminator", gan.discriminator, gan.discriminator_options, Place::kServer);
  }
  if (chunk_size_ == 0) return;
  stored_.emplace(Stored{add_stored("generators at rest", gan.generator.network, gan.generator_options),
                         add_stored("discriminators at rest", gan.discriminator, gan.discriminator_options)});
  context.state().add("trained until", trained_until_, 0, INT32_MAX);
}

bool RoundGans::train_step() {
  World& world = context_.world();
  const bool due = world.trace().due(round_length_), last = world.iteration() == context_.schedule().last();
  if (!stored_) {
    gans_.train_step();
  } else {
    if (due || last) train_in_chunks();
    if (!last) world.trace().mark_change_at(context_.schedule().last());
  }
  return due;
}

void RoundGans::train_in_chunks() {
  World& world = context_.world();
  const int64_t now = world.iteration(), N = std::ssize(world.membership().local_workers());
  for (int64_t first = 0; first < std::max<int64_t>(1, N); first += chunk_size_) {
    const int64_t count = std::min(chunk_size_, N - first);
    BatchedModel &G = gans_.generators(), &D = gans_.discriminators();
    const ReplicaSlice only_g(G, 0, count), only_d(D, 0, count);
    G.copy_from(stored_->generators, first, count);
    D.copy_from(stored_->discriminators, first, count);
    G.optimizer().reset();
    D.optimizer().reset();
    gans_.set_worker_offset(first);
    world.trace().pause(first > 0);  // the first chunk's trace stands for all
    for (int64_t i = trained_until_ + 1; i <= now; ++i) {
      world.rng().set_iteration(i);
      G.optimizer().follow_schedule(context_.schedule().position(i));
      D.optimizer().follow_schedule(context_.schedule().position(i));
      gans_.train_step();
    }
    stored_->generators.copy_from(G, 0, count, first);
    stored_->discriminators.copy_from(D, 0, count, first);
  }
  world.trace().pause(false);
  trained_until_ = now;
}

void RoundGans::end_round(const std::function<void(BatchedModel&, MessageKind)>& mix) {
  const auto finish = [&](BatchedModel& models, MessageKind kind) {
    mix(models, kind);
    if (optimizer_state_ == OptimizerState::kReset && !stored_) models.optimizer().reset();  // also if nothing arrived
  };
  context_.trace().concurrently([&] {
    finish(stored_ ? stored_->generators : gans_.generators(), MessageKind::kGenerators);
    finish(stored_ ? stored_->discriminators : gans_.discriminators(), MessageKind::kDiscriminators);
  });
}

void RoundGans::mix(const Mixing& generators, const Mixing& discriminators) {
  end_round([&](BatchedModel& models, MessageKind kind) {
    context_.world().mix(models, kind == MessageKind::kGenerators ? generators : discriminators, kind, Route::kPeers,
                         optimizer_state_ == OptimizerState::kReset ? OptimizerState::kKeep : optimizer_state_);
  });
}

void RoundGans::average(const Mixing& matrix, int64_t clients) {
  const bool transfers = optimizer_state_ == OptimizerState::kTransfer;
  const AverageOptions options{transfers, model_precision_, aggregation_->over(clients)};
  end_round([&](BatchedModel& models, MessageKind kind) {
    if (BatchedModel* const server = kind == MessageKind::kGenerators ? average_generator_ : average_discriminator_)
      context_.world().average(models, matrix, *server, kind, options);
    else
      context_.world().mix(models, matrix, kind, Route::kServer, transfers ? optimizer_state_ : OptimizerState::kKeep,
                           model_precision_);
  });
}

void RoundGans::restart() {
  World& world = context_.world();
  world.trace().concurrently([&] {
    world.broadcast(*average_generator_, gans_.generators(), MessageKind::kGenerators, model_precision_);
    world.broadcast(*average_discriminator_, gans_.discriminators(), MessageKind::kDiscriminators, model_precision_);
  });
}

}  // namespace agon
