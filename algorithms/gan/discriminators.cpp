#include <algorithm>
#include <numeric>
#include <utility>

#include "algorithms/gan/frozen_features.h"
#include "algorithms/gan/gan.h"

namespace agon {
namespace {

BatchedModel& add_discriminators(TrainContext& context, Place place, const Discriminators::Options& options) {
  const char* const usual_name = place == Place::kServer ? "discriminator" : "discriminators";
  return context.add_model(options.name.empty() ? usual_name : options.name, context.gan().discriminator,
                           with_distinct_init(context.gan().discriminator_options, options.name), place,
                           initial_workers(context.world(), options.replicas), options.lifetime);
}

}  // namespace

Discriminators::Discriminators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      batch_(context.gan().batch),
      has_one_batch_(options.has_one_batch),
      counted_steps_(options.counted_steps),
      keys_(options.keys),
      phase_{context.gan().objective, options.generator_loss ? context.gan().objective.with_loss(options.generator_loss)
                                                             : context.gan().objective},
      model_(options.model ? *options.model : add_discriminators(context, place, options)),
      input_(context.gan().make_batch(context.device(), model_.capacity(), 2 * batch_)),
      loss_(context.state().add_loss(MeanLoss::Role::kDiscriminator, model_)),
      generator_loss_(context.state().add_loss(MeanLoss::Role::kGenerator, model_)) {
  if (place == Place::kWorkers)
    model_.set_replicas(std::min(model_.capacity(), std::ssize(context.membership().local_workers())));
  if (const auto& split = context.gan().split) {
    frozen_ = std::make_unique<FrozenFeatures>(context, model_, algorithm_of(context.settings()).takes_turns);
    phase_.part = split->heads;
    early_ = {phase_.objective.restricted_to(split->outputs_beside),
              phase_.generator_objective.restricted_to(split->outputs_beside), split->beside};
  }
}

Discriminators::~Discriminators() = default;

bool Discriminators::uses_backbone() const { return frozen_ && frozen_->has_started(); }

double Discriminators::burn_in_factor(double first, double last) const {
  return context_.gan().burn_in().factor(context_.schedule().position(context_.trace().iteration()), first, last);
}

RandomKey Discriminators::key(RandomStream stream, int64_t draw) const {
  if (keys_) return keys_(stream);
  const World& world = context_.world();
  const auto number = static_cast<uint32_t>(draw);
  return place_ == Place::kServer ? world.rng().server_key(stream, number)
                                  : world.rng().worker_key(stream, number, first_worker_ + model_.first());
}

Batch Discriminators::feedback_batch() {
  if (feedback_batch_.view().x.batch == 0)
    feedback_batch_ = context_.gan().make_batch(context_.device(), model_.capacity(), batch_);
  return active_slice(feedback_batch_);
}

void Discriminators::train_step() {
  for (int64_t l = 0; l < context_.gan().local_steps; ++l) step(l);
}

std::vector<const Objective::Entry*> Discriminators::due_penalties(int64_t l) const {
  World& world = context_.world();
  // In md-gan-async, the iteration is the worker's own turn count.
  const int64_t count = counted_steps_ > 0 ? (world.iteration() - 1) * counted_steps_ + l + 1 : world.iteration();
  std::vector<const Objective::Entry*> due;
  for (const Objective::Entry& entry : phase().objective.terms()) {
    if (entry.kind->role != TermKind::Role::kPenalty) continue;
    if (entry.every > 1) world.trace().mark_change_every(entry.every);
    if (count % entry.every == 0) due.push_back(&entry);
  }
  return due;
}

void Discriminators::penalize(const std::vector<const Objective::Entry*>& penalties, int64_t l) {
  for (const Objective::Entry* entry : penalties) {
    std::vector<size_t> outputs = entry->outputs;
    if (frozen_) std::iota(outputs.begin(), outputs.end(), 0);
    const auto add = [&](const Batch& at, double factor, double target) {
      const BatchedModel::Pass pass{.groups = at.x.batch == 2 * batch_ ? 2 : 1,
                                    .augmentation = static_cast<float>(burn_in_factor(0, 1)),
                                    .labels = at.y,
                                    .key = key(RandomStream::kPenalty, l),
                                    .inputs = {at.condition},
                                    .part = frozen_ ? entry->part : nullptr};
      const double weight = factor * entry->weight * static_cast<double>(entry->every) * burn_in_factor(1, 0.1);
      penalty_.accumulate(at.x, pass, weight, target, loss_.sums(), outputs);
    };
    scratch_.release();
    entry->term->penalize({model_.math(scratch_), active_slice(input_), key(RandomStream::kBlend, l), add});
  }
}

ScoredBatch Discriminators::score(const Batch& batch, const std::vector<Tensor>& features, const RandomKey& key,
                                  int64_t groups) {
  std::vector<Tensor> inputs = uses_backbone() ? features : std::vector<Tensor>();
  inputs.push_back(batch.condition);
  model_.forward(batch.x, {.groups = groups,
                           .augmentation = static_cast<float>(burn_in_factor(0, 1)),
                           .labels = batch.y,
                           .key = key,
                           .inputs = inputs,
                           .part = phase().part,
                           .has_all_losses = true});
  return model_.replicas() > 0 ? ScoredBatch::of(model_.executor(), batch) : ScoredBatch{batch};
}

void Discriminators::step(int64_t l, const GradHook& grad_hook) {
  if (place_ == Place::kServer)
    fail(ErrorCode::kUsage,
         "the server's discriminator cannot be trained, because the server has no data; train the workers' "
         "discriminators and average them, as algorithms/ren.cpp does");
  context_.shards().sample(key(RandomStream::kSamples, l), context_.rng().draws(context_.gan().local_steps), real());
  if (uses_backbone()) frozen_->load(model_.math(scratch_), active_slice(input_).x, key(RandomStream::kSamples, l), l);
  const ScoredBatch both = score(active_slice(input_), frozen_ ? frozen_->rows(0, 2 * batch_) : std::vector<Tensor>{},
                                 key(RandomStream::kDropout, l), /*groups=*/2);
  scratch_.release();
  if (model_.replicas() > 0)
    phase().objective.discriminator_loss(model_.math(scratch_), both.rows(0, batch_), both.rows(batch_, batch_),
                                         1.f / static_cast<float>(batch_), loss_.sums());
  loss_.count_pass();
  const std::vector<const Objective::Entry*> penalties = due_penalties(l);
  // The fused path needs no gradient buffer, but leaves no chance to modify the gradients.
  if (penalties.empty() && !grad_hook) return model_.optimizer().backward_and_step(model_.output_gradient(), 1.0);
  if (frozen_ && !uses_backbone() && model_.replicas() > 0)  // The heads get no gradients.
    model_.device().run(ops::Fill{model_.replicas(), model_.network().parameters(), model_.gradients()});
  model_.backward(model_.output_gradient(), Grads::kParams);
  penalize(penalties, l);
  if (grad_hook) grad_hook(model_);
  model_.optimizer().step(1.0);
}

Tensor Discriminators::step_and_feedback(const Batch& fake, int64_t l) {
  copy(*context_.device(), fake, fake_batch());
  step(l);
  return feedback(fake, uses_backbone() ? frozen_->backbone().features() : std::vector<Tensor>{},
                  key(RandomStream::kDropout, l));
}

ScoredBatch Discriminators::score_real(const RandomKey& key) {
  if (!phase().generator_objective.loss_with_real_samples()) return {};
  const auto reads_outputs = [&](const Objective::Entry& entry) {
    return entry.kind->role != TermKind::Role::kPenalty && entry.kind->needs_real_samples &&
           entry.outputs.front() < (phase().part ? *phase().part : model_.network()).outputs().size();
  };
  if (!phase().generator_objective.find(reads_outputs)) return {real()};
  const Math math = model_.math(scratch_);
  ScoredBatch kept{real()};
  for (const Tensor& output : score(real(), frozen_ ? frozen_->rows(0, batch_) : std::vector<Tensor>{}, key).outputs)
    math.assign(kept.outputs.emplace_back(math.temporary_like(output)), output);
  return kept;
}

Tensor Discriminators::feedback(const Batch& fake, int64_t draw, const uint32_t* rng_ids) {
  RandomKey dropout = key(RandomStream::kDropout, context_.gan().local_steps + draw);
  if (rng_ids) dropout.workers = rng_ids;
  return feedback(fake, uses_backbone() ? frozen_->backbone().forward(fake.x) : std::vector<Tensor>{}, dropout);
}

Tensor Discriminators::feedback(const Batch& fake, const std::vector<Tensor>& features, const RandomKey& key) {
  scratch_.release();
  const Math math = model_.math(scratch_);
  const ScoredBatch real = score_real(key), scored = score(fake, features, key);
  const Tensor direct = math.replicas > 0
                            ? phase().generator_objective.generator_loss(math, real, scored, generator_loss_.sums())
                            : Tensor{};
  generator_loss_.count_pass();
  Tensor F = model_.backward(Grads::kInput);
  if (const Tensor whole = uses_backbone() ? frozen_->backbone().backward() : Tensor{}) F = whole;
  F.batch = fake.x.batch;
  if (direct) math.add(F, direct);
  return F;
}

Tensor Discriminators::feedback() {
  context_.world().accounting().expect_feedback();
  if (!uses_backbone() || !has_one_batch_) return feedback(feedback_batch());
  return feedback(feedback_batch(), frozen_->backbone().features(),
                  key(RandomStream::kDropout, context_.gan().local_steps));
}

}  // namespace agon
