#include "algorithms/core/discriminators.h"

#include <algorithm>

namespace agon {

Discriminators::Discriminators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      batch_(context.gan().batch),
      idle_(options.idle),
      objective_(options.objective),
      model_(context.add_model(!options.name.empty()     ? options.name
                               : place == Place::kServer ? "discriminator"
                                                         : "discriminators",
                               context.gan().discriminator,
                               with_distinct_init(context.gan().discriminator_options, options.name), place,
                               initial_workers(context.world(), options.replicas), options.lifetime)),
      input_(context.device(), model_.capacity(), 2 * batch_, context.gan().sample(), context.gan().conditional()),
      loss_(context.state().add_loss(MeanLoss::Role::kDiscriminator, model_)),
      generator_loss_(context.state().add_loss(MeanLoss::Role::kGenerator, model_)) {
  if (!idle_.empty()) feedback_ = TensorBuffer(context.device(), model_.capacity(), batch_, context.gan().sample());
  context.state().declare_releasable(feedback_);
  if (place == Place::kWorkers)
    model_.set_replicas(std::min(model_.capacity(), std::ssize(context.membership().local_workers())));
}

RandomKey Discriminators::key(RandomStream stream, int64_t draw) const {
  const World& world = context_.world();
  const auto number = static_cast<uint32_t>(draw);
  return place_ == Place::kServer ? world.rng().server_key(stream, number)
                                  : world.rng().worker_key(stream, number, first_worker_ + model_.first());
}

Batch Discriminators::feedback_batch() {
  if (feedback_batch_.view().x.batch == 0)
    feedback_batch_ = BatchBuffer(context_.device(), model_.capacity(), batch_, context_.gan().sample(),
                                  context_.gan().conditional());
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

bool Discriminators::is_penalized() const {
  const Penalty& penalty = context_.gan().penalty;
  if (!penalty || penalty.every == 1) return static_cast<bool>(penalty);
  World& world = context_.world();
  world.trace().mark_change_every(penalty.every);
  return world.iteration() % penalty.every == 0;  // in md-gan-async, this is the worker's own turn count
}

void Discriminators::penalize(int64_t l) {
  const Penalty& penalty = context_.gan().penalty;
  const Batch both = active_slice(input_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  Batch at = penalty.at == Penalty::At::kReal ? real : penalty.at == Penalty::At::kBoth ? both : fake;
  if (penalty.at == Penalty::At::kInterpolated) {
    if (interpolates_.view().batch == 0)
      interpolates_ = TensorBuffer(context_.device(), model_.capacity(), batch_, context_.gan().sample());
    at.x = Batch{interpolates_.view(), {}}.replicas(0, model_.replicas()).x;
    copy(*context_.device(), {fake.x, {}}, {at.x, {}});
    if (model_.replicas() > 0)
      context_.device()->run(ops::Blend{.replicas = model_.replicas(),
                                        .batch = batch_,
                                        .cols = at.x.row_size(),
                                        .x = real.x.block(),
                                        .y = at.x.block(),
                                        .key = key(RandomStream::kBlend, l)});
  }
  // The mean over both batches is half of R1 + R2.
  const double factor = penalty.at == Penalty::At::kBoth ? 2 : 1;
  penalty_.accumulate(at.x, {.labels = at.y, .key = key(RandomStream::kPenalty, l)}, factor * penalty.weight,
                      penalty.target, loss_.sums());
}

void Discriminators::step(int64_t l, const GradHook& grad_hook) {
  if (place_ == Place::kServer)
    fail(ErrorCode::kUsage,
         "the server's discriminator cannot be trained, because the server has no data; train the workers' "
         "discriminators and average them, as algorithms/ren.cpp does");
  if (context_.privacy()) return dp_sgd_step(l, grad_hook);
  const GanConfig& gan = context_.gan();
  const Batch both = active_slice(input_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  context_.shards().sample(key(RandomStream::kSamples, l), static_cast<uint32_t>(gan.local_steps), real);
  const Tensor logits = model_.forward(both.x, {.groups = 2, .labels = both.y, .key = key(RandomStream::kDropout, l)});
  const Tensor gradient = model_.output_gradient();
  if (model_.replicas() > 0) {
    const Tensor real_logits = logits.rows(0, batch_), fake_logits = logits.rows(batch_, batch_);
    ops::GanLoss real_loss = loss(ops::GanRole::kReal, real_logits, gradient.rows(0, batch_), real.y);
    ops::GanLoss fake_loss = loss(ops::GanRole::kFake, fake_logits, gradient.rows(batch_, batch_), fake.y);
    if (gan.relativistic) {
      real_loss.paired_logits = fake_logits.block();
      fake_loss.paired_logits = real_logits.block();
    }
    context_.device()->run(real_loss);
    context_.device()->run(fake_loss);
  }
  loss_.count_pass();
  const bool penalized = is_penalized();
  // The fused path needs no gradient buffer, but leaves no chance to modify the gradients.
  if (!penalized && !grad_hook) return model_.optimizer().backward_and_step(model_.output_gradient(), 1.0);
  model_.backward(model_.output_gradient(), Grads::kParams);
  if (penalized) penalize(l);
  if (grad_hook) grad_hook(model_);
  model_.optimizer().step(1.0);
}

void Discriminators::discriminate_real(const BatchedModel::Pass& pass) {
  if (real_logits_.view().batch == 0)
    real_logits_ = TensorBuffer(context_.device(), model_.capacity(), batch_, model_.network().output());
  BatchedModel::Pass real_pass = pass;
  real_pass.labels = real().y;
  const Tensor logits = model_.forward(real().x, real_pass);
  copy(*context_.device(), {logits, {}}, Batch{real_logits_.view(), {}}.replicas(0, model_.replicas()));
}

ops::GanLoss Discriminators::loss(ops::GanRole role, const Tensor& logits, const Tensor& gradient,
                                  const Labels& labels) const {
  ops::GanLoss op = context_.gan().loss;
  op.role = role;
  op.replicas = model_.replicas();
  op.batch = logits.batch;
  op.logits = logits.block();
  op.labels = labels.block();
  op.dlogits = gradient.block();
  op.loss = loss_.sums();
  op.scale = 1.f / static_cast<float>(batch_);
  return op;
}

void Discriminators::dp_sgd_step(int64_t l, const GradHook& grad_hook) {
  Device& device = *context_.device();
  PrivacyEngine& privacy = *context_.privacy();
  privacy.account(context_.trace().active_workers(), context_.world().iteration());
  const int64_t first = first_worker_ + model_.first(), R = model_.replicas();
  std::vector<int64_t> workers;
  for (int64_t r = 0; r < R; ++r) workers.push_back(context_.membership().local_workers().at(first + r));
  const PrivacyEngine::PoissonBatch drawn = privacy.sample(workers);
  const auto load = [&](int64_t index, const Tensor& x, const Labels& labels) {
    context_.shards().sample_at({drawn.positions.data + index, drawn.positions.stride}, key(RandomStream::kSamples, l),
                                {x, labels});
    return privacy.secret_key();
  };
  ops::GanLoss real_loss = context_.gan().loss;  // not logged, because it would leak
  real_loss.role = ops::GanRole::kReal;
  std::vector<double> sums =
      clipping_.clipped_sum({drawn.sizes, privacy.max_rows(), load}, real_loss, privacy.max_grad_norm());
  privacy.erase_positions();
  // Add the noise before the gradient of the generated samples, which can be large enough to absorb the noise
  // in rounding. Everything after that is post-processing.
  const int64_t P = model_.network().parameters();
  const StridedPtr<float> noisy_mean = model_.reserve(noisy_mean_, P, &BatchedModel::Memory::gradients);
  for (int64_t r = 0; r < R && !sums.empty(); ++r)
    device.upload(noisy_mean.at(r), privacy.noisy_mean(std::span(sums).subspan(r * P, P)).data(), P * sizeof(float));

  const Batch fake = fake_batch();
  const Tensor fake_logits = model_.forward(fake.x, {.labels = fake.y, .key = key(RandomStream::kDropout, l)});
  // The cost trace, which all processes must agree on, counts b real samples.
  const PassFlops& flops = model_.pass_flops();
  const double per_sample_flops = flops.forward + flops.backward[static_cast<int>(Grads::kParams)];
  model_.record_compute(per_sample_flops, 2);
  if (R > 0) device.run(loss(ops::GanRole::kFake, fake_logits, model_.output_gradient(), fake.y));
  loss_.count_pass();
  if (privacy.clips_fakes()) {
    model_.record_compute(per_sample_flops, 2);
    set_clipped_gradients(fake);
  } else {
    model_.backward(Grads::kParams);
  }
  if (R > 0) device.run(ops::Axpby{.replicas = R, .count = P, .x = noisy_mean, .y = model_.gradients()});
  if (is_penalized()) penalize(l);  // at generated samples only
  for (int64_t r = 0; r < R; ++r)   // Generated samples alone would unbalance the discriminator.
    if (drawn.repeats[r]) device.run(ops::Fill{1, P, {model_.gradients().at(r), 0}});
  if (grad_hook) grad_hook(model_);
  model_.optimizer().step();
}

void Discriminators::set_clipped_gradients(const Batch& fake) {
  Device& device = *context_.device();
  PrivacyEngine& privacy = *context_.privacy();
  const auto load = [&](int64_t index, const Tensor& x, const Labels& labels) {
    copy(device, fake.rows(index, 1), {x, labels});
    return privacy.secret_key();
  };
  ops::GanLoss fake_loss = context_.gan().loss;
  fake_loss.role = ops::GanRole::kFake;
  const std::vector<double> sums =
      clipping_.clipped_sum({std::vector(model_.replicas(), batch_), batch_, load}, fake_loss, privacy.max_grad_norm());
  std::vector<float> means;
  for (const double sum : sums) means.push_back(static_cast<float>(sum / static_cast<double>(batch_)));
  const int64_t P = model_.network().parameters();
  for (int64_t r = 0; r * P < std::ssize(means); ++r)
    device.upload(model_.gradients().at(r), &means[r * P], P * sizeof(float));
}

Tensor Discriminators::feedback(const Batch& fake, int64_t draw, const uint32_t* rng_ids) {
  const GanConfig& gan = context_.gan();
  BatchedModel::Pass pass{.labels = fake.y, .key = key(RandomStream::kDropout, gan.local_steps + draw)};
  if (rng_ids) pass.key.workers = rng_ids;
  if (gan.relativistic) discriminate_real(pass);
  const Tensor logits = model_.forward(fake.x, pass);
  if (model_.replicas() > 0) {
    ops::GanLoss op = loss(ops::GanRole::kGenerator, logits, model_.output_gradient(), fake.y);
    op.loss = generator_loss_.sums();
    op.scale = 1.f;
    op.kind = objective_.value_or(op.kind);
    if (gan.relativistic) op.paired_logits = real_logits_.view().block();
    context_.device()->run(op);
  }
  generator_loss_.count_pass();
  Tensor F = model_.backward(Grads::kInput);
  F.batch = fake.x.batch;
  return F;
}

Tensor Discriminators::feedback() {
  context_.world().accounting().expect_feedback();
  if (idle_.empty()) return feedback(feedback_batch());
  context_.state().for_workers(active_workers(), [&] {
    const Batch all{feedback_.view(), {}};
    copy(*context_.device(), {feedback(feedback_batch()), {}}, all.replicas(model_.first(), model_.replicas()));
  });
  return Batch{feedback_.view(), {}}.replicas(0, model_.replicas()).x;
}

}  // namespace agon
