#include "algorithms/core/discriminators.h"

#include <algorithm>
#include <numeric>
#include <utility>

namespace agon {

Discriminators::Discriminators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      batch_(context.gan().batch),
      idle_(options.idle),
      has_one_batch_(options.has_one_batch && idle_.empty()),
      counts_steps_(options.counts_steps),
      phase_{context.gan().objective, options.generator_loss.empty()
                                          ? context.gan().objective
                                          : Objective({{{}, options.generator_loss}}, context.gan().discriminator,
                                                      context.gan().generator.classes)},
      model_(context.add_model(!options.name.empty()     ? options.name
                               : place == Place::kServer ? "discriminator"
                                                         : "discriminators",
                               context.gan().discriminator,
                               with_distinct_init(context.gan().discriminator_options, options.name), place,
                               initial_workers(context.world(), options.replicas), options.lifetime)),
      input_(context.gan().make_batch(context.device(), model_.capacity(), 2 * batch_)),
      loss_(context.state().add_loss(MeanLoss::Role::kDiscriminator, model_)),
      generator_loss_(context.state().add_loss(MeanLoss::Role::kGenerator, model_)) {
  if (!idle_.empty()) feedback_ = TensorBuffer(context.device(), model_.capacity(), batch_, context.gan().sample());
  if (place == Place::kWorkers)
    model_.set_replicas(std::min(model_.capacity(), std::ssize(context.membership().local_workers())));
  if (context.gan().split) prepare_features();
}

void Discriminators::prepare_features() {
  const GanConfig& gan = context_.gan();
  const std::shared_ptr<const Network>& backbone = gan.split->backbone;
  backbone_.emplace(model_, backbone);
  phase_.part = gan.split->heads;
  early_ = {phase_.objective.restricted_to(gan.split->outputs_beside),
            phase_.generator_objective.restricted_to(gan.split->outputs_beside), gan.split->beside};
  if (place_ == Place::kServer) return;
  for (size_t i = 0; i < backbone->outputs().size(); ++i)
    features_.emplace_back(context_.device(), model_.capacity(), 2 * batch_, backbone->output(i), /*labeled=*/false);
}

void Discriminators::cache_features() {
  if (std::exchange(has_cache_, true)) return;
  const GanConfig& gan = context_.gan();
  const std::shared_ptr<const Network>& backbone = gan.split->backbone;
  BatchedModel extractor(context_.device(), backbone,
                         {.replicas = batch_, .precision = gan.precision, .trains = false});
  context_.shards().cache_features(batch_, [&](const Tensor& samples) {
    extractor.set_replicas(samples.replicas);
    extractor.forward(samples);
    std::vector<Tensor> features;
    for (size_t i = 0; i < backbone->outputs().size(); ++i) features.push_back(extractor.output(i));
    return features;
  });
}

bool Discriminators::is_early() const {
  CostTrace& trace = context_.trace();  // It has the run's iteration, also in md-gan-async.
  const int64_t start = context_.gan().backbone_start;
  if (start == 1 || trace.iteration() >= start) return false;
  trace.mark_change_at(start);
  return true;
}

std::vector<Tensor> Discriminators::features(int64_t begin, int64_t count) const {
  std::vector<Tensor> rows;
  for (const BatchBuffer& all : features_)
    if (model_.replicas() > 0) rows.push_back(active_slice(all).x.rows(begin, count));
  return rows;
}

void Discriminators::load_features(int64_t l) {
  const GanConfig& gan = context_.gan();
  const auto compute = [&](int64_t begin) {
    const std::vector<Tensor> from = backbone_->forward(active_slice(input_).x.rows(begin, batch_));
    const std::vector<Tensor> to = features(begin, batch_);
    for (size_t i = 0; i < to.size(); ++i) model_.math(scratch_).assign(to[i], from[i]);
  };
  if (gan.cached_bytes_per_sample() == 0) {
    compute(0);
  } else {
    cache_features();
    if (context_.trace().iteration() == gan.backbone_start && l == 0) {           // not counted again after a resume
      const double turns = counts_steps_ ? static_cast<double>(gan.workers) : 1;  // One worker is charged for all.
      model_.record_compute(turns * gan.mean_shard_size() * count_flops(gan.split->backbone).forward, 0);
    }
    context_.shards().sample_features(key(RandomStream::kSamples, l), static_cast<uint32_t>(gan.local_steps),
                                      features(0, batch_));
  }
  compute(batch_);
}

RandomKey Discriminators::key(RandomStream stream, int64_t draw) const {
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

std::vector<int64_t> Discriminators::active_workers() const {
  std::vector<int64_t> list = context_.membership().owners();
  std::erase_if(list, [&](int64_t worker) { return std::binary_search(idle_.begin(), idle_.end(), worker); });
  return list;
}

void Discriminators::train_step() {
  const auto steps = [&] {
    for (int64_t l = 0; l < context_.gan().local_steps; ++l) step(l);
  };
  if (idle_.empty())
    steps();
  else
    context_.state().for_workers(active_workers(), steps);
}

std::vector<const Objective::Entry*> Discriminators::due_penalties(int64_t l) const {
  World& world = context_.world();
  // In md-gan-async, the iteration is the worker's own turn count.
  const int64_t count =
      counts_steps_ ? (world.iteration() - 1) * context_.gan().local_steps + l + 1 : world.iteration();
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
    if (backbone_) std::iota(outputs.begin(), outputs.end(), 0);
    const auto add = [&](const Batch& at, double factor, double target) {
      const BatchedModel::Pass pass{.groups = at.x.batch == 2 * batch_ ? 2 : 1,
                                    .labels = at.y,
                                    .key = key(RandomStream::kPenalty, l),
                                    .inputs = {at.condition},
                                    .part = backbone_ ? entry->part : nullptr};
      penalty_.accumulate(at.x, pass, factor * entry->weight * static_cast<double>(entry->every), target, loss_.sums(),
                          outputs);
    };
    scratch_.release();
    entry->term->penalize({model_.math(scratch_), active_slice(input_), key(RandomStream::kBlend, l), add});
  }
}

ScoredBatch Discriminators::score(const Batch& batch, const std::vector<Tensor>& features, const RandomKey& key,
                                  int64_t groups) {
  std::vector<Tensor> inputs = uses_backbone() ? features : std::vector<Tensor>();
  inputs.push_back(batch.condition);
  model_.forward(batch.x, {.groups = groups, .labels = batch.y, .key = key, .inputs = inputs, .part = phase().part});
  return model_.replicas() > 0 ? ScoredBatch::of(model_.executor(), batch) : ScoredBatch{batch};
}

void Discriminators::step(int64_t l, const GradHook& grad_hook) {
  if (place_ == Place::kServer)
    fail(ErrorCode::kUsage,
         "the server's discriminator cannot be trained, because the server has no data; train the workers' "
         "discriminators and average them, as algorithms/ren.cpp does");
  context_.shards().sample(key(RandomStream::kSamples, l), static_cast<uint32_t>(context_.gan().local_steps), real());
  if (uses_backbone()) load_features(l);
  const ScoredBatch both =
      score(active_slice(input_), features(0, 2 * batch_), key(RandomStream::kDropout, l), /*groups=*/2);
  scratch_.release();
  if (model_.replicas() > 0)
    phase().objective.discriminator_loss(model_.math(scratch_), both.rows(0, batch_), both.rows(batch_, batch_),
                                         1.f / static_cast<float>(batch_), loss_.sums());
  loss_.count_pass();
  const std::vector<const Objective::Entry*> penalties = due_penalties(l);
  // The fused path needs no gradient buffer, but leaves no chance to modify the gradients.
  if (penalties.empty() && !grad_hook) return model_.optimizer().backward_and_step(model_.output_gradient(), 1.0);
  if (is_early() && model_.replicas() > 0)  // The heads get no gradients.
    model_.device().run(ops::Fill{model_.replicas(), model_.network().parameters(), model_.gradients()});
  model_.backward(model_.output_gradient(), Grads::kParams);
  penalize(penalties, l);
  if (grad_hook) grad_hook(model_);
  model_.optimizer().step(1.0);
}

Tensor Discriminators::step_and_feedback(const Batch& fake, int64_t l) {
  copy(*context_.device(), fake, fake_batch());
  step(l);
  return feedback(fake, uses_backbone() ? backbone_->features() : std::vector<Tensor>{},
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
  for (const Tensor& output : score(real(), features(0, batch_), key).outputs)
    math.assign(kept.outputs.emplace_back(math.temporary_like(output)), output);
  return kept;
}

Tensor Discriminators::feedback(const Batch& fake, int64_t draw, const uint32_t* rng_ids) {
  RandomKey dropout = key(RandomStream::kDropout, context_.gan().local_steps + draw);
  if (rng_ids) dropout.workers = rng_ids;
  return feedback(fake, uses_backbone() ? backbone_->forward(fake.x) : std::vector<Tensor>{}, dropout);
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
  if (const Tensor whole = uses_backbone() ? backbone_->backward() : Tensor{}) F = whole;
  F.batch = fake.x.batch;
  if (direct) math.add(F, direct);
  return F;
}

Tensor Discriminators::feedback() {
  context_.world().accounting().expect_feedback();
  const auto compute = [&] {
    if (!uses_backbone() || !has_one_batch_) return feedback(feedback_batch());
    return feedback(feedback_batch(), backbone_->features(), key(RandomStream::kDropout, context_.gan().local_steps));
  };
  if (idle_.empty()) return compute();
  context_.state().for_workers(active_workers(), [&] {
    const Batch all{feedback_.view(), {}};
    copy(*context_.device(), {compute(), {}}, all.replicas(model_.first(), model_.replicas()));
  });
  return Batch{feedback_.view(), {}}.replicas(0, model_.replicas()).x;
}

}  // namespace agon
