#include "algorithms/gan/teacher_trainer.h"

#include <algorithm>

#include "algorithms/core/options.h"
#include "algorithms/generator/teacher.h"
#include "engine/distributed/collectives.h"
#include "engine/distributed/replicas.h"

namespace agon {
namespace {

// The local steps of each worker between two averagings of the teachers.
constexpr int64_t kRoundSteps = 20;

/// Registers the teacher's models: the workers' replicas, which train, or their average on the server.
Model add_teachers(TrainContext& context, Place place, StateRegistry::Lifetime lifetime) {
  const GanConfig& gan = context.gan();
  ModelOptions options = supervised_options(1, gan.seed);
  options.precision = gan.precision;
  options.init_stream = 3;
  options.trains = place == Place::kWorkers;
  std::vector<int64_t> workers;  // all that may ever own a model in this process
  for (int64_t n = 0; n < gan.workers; ++n)
    if (context.membership().rank_of(n) == context.world().processes().rank()) workers.push_back(n);
  if (const int64_t max_models = context.state().fixed_models(); max_models > 0)
    workers.resize(std::min(max_models, std::ssize(workers)));
  const Model model = context.add_model(place == Place::kServer ? "teacher" : "teachers", gan.teacher->network, options,
                                        place, workers, lifetime);
  if (place == Place::kWorkers) model.batched().set_replicas(std::ssize(context.membership().local_workers()));
  return model;
}

}  // namespace

TeacherTrainer::TeacherTrainer(TrainContext& context)
    : context_(context),
      config_(*context.gan().teacher),
      is_roaming_(context.membership().roaming()),
      teachers_(add_teachers(context, Place::kWorkers,
                             is_roaming_ ? StateRegistry::Lifetime::kIteration : StateRegistry::Lifetime::kRun)),
      average_(add_teachers(context, Place::kServer, StateRegistry::Lifetime::kRun).batched()),
      labels_(context.device(), local_.capacity(), config_.batch) {}

void TeacherTrainer::iterate() {
  const int64_t rounds = (config_.steps + kRoundSteps - 1) / kRoundSteps;
  const int64_t iterations = iterations_of(context_.settings());
  const int64_t now = context_.world().iteration();
  const auto rounds_done_after = [&](int64_t iteration) {
    return std::min(iteration, iterations) * rounds / iterations;
  };
  // Run the rounds that are due in this iteration. If a deadline has shortened the run, some rounds are skipped, so
  // that an iteration costs no more than planned. The last iteration always runs a round.
  const int64_t end = rounds_done_after(context_.schedule().position(now));
  const int64_t min_count = now == context_.schedule().last() ? 1 : 0;
  const int64_t count = std::max<int64_t>(rounds_done_after(now) - rounds_done_after(now - 1), min_count);
  for (int64_t round = end - count; round < end; ++round)
    context_.rng().with_iteration(round + 1, [&] { run_round(round); });
  // Tell dry runs, which skip identical iterations, when the cost of an iteration changes next.
  const bool had_planned_round = rounds_done_after(now - 1) < rounds_done_after(now);
  const int64_t next_round_iteration = ((rounds_done_after(now) + 1) * iterations + rounds - 1) / rounds;
  context_.trace().mark_change_at(had_planned_round ? now + 1 : std::max(next_round_iteration, now + 1));
  if (now < context_.schedule().last()) context_.trace().mark_change_at(context_.schedule().last());
}

void TeacherTrainer::run_round(int64_t round) {
  World& world = context_.world();
  const SupervisedTask& task = config_.task;
  if (is_roaming_) {  // The workers that hold models change, so they keep no teacher between rounds.
    collectives::broadcast(world, average_, local_, MessageKind::kTeachers, Precision::kBf16);
    local_.optimizer().reset();
  }
  for (int64_t l = 0; l < std::min(kRoundSteps, config_.steps - round * kRoundSteps); ++l) {
    const auto key = [&](RandomStream stream) { return world.rng().worker_key(stream, static_cast<uint32_t>(l)); };
    // Flip only for binary masks: several mask classes may stand for left and right, and an image's class may depend on
    // its orientation.
    SupervisedBatch batch{.images = {.batch = config_.batch, .shape = task.image},
                          .flips = task.classes == 0 && task.mask_channels == 1};
    scratch_.release();
    if (const Math math = local_.math(scratch_); math.replicas > 0) {
      batch.images = math.temporary_like(batch.images);
      if (task.classes > 0) batch.labels = {labels_.view().data, math.replicas, config_.batch, config_.batch};
      context_.shards().sample(key(RandomStream::kTeacherSamples), kRoundSteps, {batch.images, batch.labels});
      if (task.mask_channels > 0) {
        batch.masks = math.temporary_like({.batch = config_.batch, .shape = config_.network->output()});
        context_.shards().sample(Column::kMasks, key(RandomStream::kTeacherSamples), kRoundSteps, batch.masks);
      }
    }
    supervised_step(teachers_, task, batch, key(RandomStream::kAugmentation), round * kRoundSteps + l, config_.steps);
  }
  const std::vector<int64_t>& owners = world.membership().owners();
  collectives::average(world, local_, Mixing::average(std::ssize(owners), context_.gan().sample_counts(owners)),
                       average_, MessageKind::kTeachers, {.precision = Precision::kBf16});
}

void TeacherTrainer::broadcast() {
  received_ = weights();
  broadcast_weights(context_.world(), *config_.network, received_);
}

void TeacherTrainer::attach_to(Generator& generator) const {
  generator.set_teacher(std::make_shared<Teacher>(context_.device(), config_.task, weights()));
}

GeneratorWeights TeacherTrainer::weights() const {
  if (!context_.world().is_server()) return received_;
  return {average_.replica_weights(0), average_.replica_state(0)};
}

}  // namespace agon
