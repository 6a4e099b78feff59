// Local training and rounds of mixing: what FL-GAN, FedGAN and gossip are made of.
#include "algorithms/federated/rounds.h"

#include <algorithm>

#include "algorithms/core/options.h"

namespace agon {

std::vector<Settings::Option> RoundGans::options(Route route, const std::string& round_iterations,
                                                 const std::string& swap_epochs) {
  std::vector<Settings::Option> list = {
      {"algorithm.swap_epochs", swap_epochs,
       "E: local epochs between rounds, of one batch an iteration, if round_iterations is 0; 0: never"},
      {"algorithm.round_iterations", round_iterations,
       "K: local iterations between rounds, in place of E epochs; 0: by epochs"},
      {"algorithm.optimizer_state", "\"keep\"", "Adam's moments in a round", {"keep", "average", "reset"}},
      {"algorithm.workers_per_chunk", "0",
       "how many workers train at a time, to save memory; 0: all. The same bits, unless workers are lost within a "
       "round, or a run is prolonged that ended within one. But scores and images are those of the last round, and "
       "stragglers are slow for whole rounds. Needs optimizer_state = \"reset\""}};
  if (route == Route::kServer) list.push_back(model_bits_option());
  return list;
}

namespace {

int64_t read_round(const TrainContext& context) {
  if (const int64_t K = context.settings().integer("algorithm.round_iterations", 0)) return K;
  return epoch_iterations(context.shards().mean_size(), context.settings().number("algorithm.swap_epochs", 0, 1e9),
                          context.gan().batch);
}

int64_t read_wave(const TrainContext& context) {
  const Settings& settings = context.settings();
  const int64_t wave = settings.integer("algorithm.workers_per_chunk", 0);
  if (wave >= context.gan().workers || wave == 0) return 0;
  const auto refuse = [&](const std::string& why) {
    fail(ErrorCode::kUsage, "algorithm.workers_per_chunk is {}, so that workers take turns by whole rounds, but {}",
         wave, why);
  };
  if (settings.text("algorithm.optimizer_state") != "reset") refuse("algorithm.optimizer_state is not \"reset\"");
  if (read_round(context) == 0) refuse("there are no rounds; set algorithm.round_iterations");
  if (!settings.raw("world.join").empty()) refuse("world.join lets workers join within a round");
  if (settings.number("generator.ema_decay", 0, 1) > 0)
    refuse("generator.ema_decay needs everybody's after each iteration");
  if (const Penalty& penalty = context.gan().penalty; penalty && penalty.every > 1)
    refuse("discriminator.penalty_every is not 1");
  return wave;
}

}  // namespace

RoundGans::RoundGans(TrainContext& context, Route route)
    : context_(context),
      route_(route),
      moments_(context.settings().choice<OptimizerState>("algorithm.optimizer_state")),
      wire_(route == Route::kServer ? read_model_bits(context.settings()) : Precision::kFp32),
      round_(read_round(context)),
      wave_(read_wave(context)),
      last_iteration_(iterations_of(context.settings())),
      gans_(context, std::min(wave_, std::ssize(context.membership().local_workers())),
            wave_ > 0 ? StateRegistry::Lifetime::kIteration : StateRegistry::Lifetime::kRun) {
  if (wave_ == 0) return;
  const auto at_rest = [&](const char* name, std::shared_ptr<const Network> network,
                           ModelOptions options) -> BatchedModel& {
    options.trains = false;
    return context.add_model(name, std::move(network), options, Place::kWorkers, context.membership().local_workers());
  };
  const GanConfig& gan = context.gan();
  rest_.emplace(Rest{at_rest("generators at rest", gan.generator.network, gan.generator_options),
                     at_rest("discriminators at rest", gan.discriminator, gan.discriminator_options)});
  context.state().add("trained until", trained_);
}

bool RoundGans::train_step() {
  World& world = context_.world();
  const bool due = world.trace().due(round_), last = world.iteration() == last_iteration_;
  if (!rest_) {
    gans_.train_step();
  } else {
    if (due || last) train_in_waves();
    if (!last) world.trace().mark_change_at(last_iteration_);
  }
  return due;
}

/// The iterations since the last round, one wave of workers after the other.
void RoundGans::train_in_waves() {
  World& world = context_.world();
  const int64_t now = world.iteration(), N = std::ssize(world.membership().local_workers());
  for (int64_t first = 0; first < std::max<int64_t>(1, N); first += wave_) {
    const int64_t count = std::min(wave_, N - first);
    BatchedModel &G = gans_.generators(), &D = gans_.discriminators();
    const ReplicaSlice only_g(G, 0, count), only_d(D, 0, count);
    G.copy_from(rest_->generators, first, count), D.copy_from(rest_->discriminators, first, count);
    G.reset_optimizers(), D.reset_optimizers();
    gans_.set_worker_offset(first);
    world.trace().pause(first > 0);  // all waves do the same
    for (int64_t i = trained_ + 1; i <= now; ++i) {
      world.rng().set_iteration(i);
      G.follow_schedule(i), D.follow_schedule(i);
      gans_.train_step();
    }
    rest_->generators.copy_from(G, 0, count, first), rest_->discriminators.copy_from(D, 0, count, first);
  }
  world.trace().pause(false);
  trained_ = now;
}

void RoundGans::mix(const Mixing& generators, const Mixing& discriminators) {
  World& world = context_.world();
  const bool reset = moments_ == OptimizerState::kReset;
  const auto mix = [&](BatchedModel& model, const Mixing& matrix, MessageKind kind) {
    world.mix(model, matrix, kind, route_, reset ? OptimizerState::kKeep : moments_, wire_);
    if (reset && !rest_) model.reset_optimizers();  // everybody's, also of those who received nothing
  };
  world.trace().concurrently([&] {
    mix(rest_ ? rest_->generators : gans_.generators(), generators, MessageKind::kGenerators);
    mix(rest_ ? rest_->discriminators : gans_.discriminators(), discriminators, MessageKind::kDiscriminators);
  });
}

void RoundGans::restart_from(const BatchedModel& generator, const BatchedModel& discriminator) {
  context_.trace().concurrently([&] {
    context_.world().broadcast(generator, gans_.generators(), MessageKind::kGenerators, wire_);
    context_.world().broadcast(discriminator, gans_.discriminators(), MessageKind::kDiscriminators, wire_);
  });
}

}  // namespace agon
