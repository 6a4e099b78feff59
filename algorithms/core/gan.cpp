#include "algorithms/core/gan.h"

#include <algorithm>
#include <numeric>

#include "engine/io/checksum.h"
#include "kernels/common/mixing.h"

namespace agon {
namespace {

/// Who begins in this process; `most` 0: all.
std::vector<int64_t> first_here(const World& world, int64_t max) {
  std::vector<int64_t> workers = world.membership().local_workers();
  if (max > 0) workers.resize(max);
  return workers;
}

/// A second player of a kind, which has a name, begins with weights of its own; else it would learn the same.
ModelOptions begun_apart(ModelOptions options, const std::string& name) {
  if (!name.empty() && options.trains && options.optimizer.kind != "none")
    options.init_stream = static_cast<uint32_t>(checksum64(name.data(), name.size()));
  return options;
}

/// A step after the latest forward pass, whose output has the gradient dy. Only shared gradients need memory.
void learn_from(BatchedModel& model, const Tensor& dy, double scale, const GradHook& grad_hook) {
  if (!grad_hook) return model.train_step(dy, scale);
  model.backward(dy, Grads::kParams);
  grad_hook(model);
  model.step(scale);
}

}  // namespace

void copy(Device& device, const Batch& from, const Batch& to) {
  if (from.x.replicas != to.x.replicas || from.x.size_per_replica() != to.x.size_per_replica())
    fail(ErrorCode::kUsage, "copy() was given {} x {} numbers, and room for {} x {}", from.x.replicas,
         from.x.size_per_replica(), to.x.replicas, to.x.size_per_replica());
  if (from.x.replicas == 0) return;
  device.run(ops::Axpby{.replicas = from.x.replicas,
                        .count = from.x.size_per_replica(),
                        .x = from.x.block(),
                        .y = to.x.block(),
                        .a = 0.f,
                        .b = 1.f});
  if (!from.y) return;
  std::vector<int64_t> all(from.y.replicas);
  std::iota(all.begin(), all.end(), 0);
  device.run(ops::Select{from.y.batch, from.y.block(), to.y.block(), selection(all)});
}

void sample_latents(Device& device, const Batch& input, int64_t classes,
                    const std::function<RandomKey(RandomStream)>& key) {
  if (input.x.replicas == 0) return;
  device.run(ops::RandomFill{.replicas = input.x.replicas,
                             .count = input.x.size_per_replica(),
                             .y = input.x.block(),
                             .key = key(RandomStream::kNoise)});
  if (input.y)
    device.run(ops::RandomLabels{.replicas = input.y.replicas,
                                 .count = input.y.batch,
                                 .classes = classes,
                                 .y = input.y.block(),
                                 .key = key(RandomStream::kLabels)});
}

std::vector<float> to_host(Device& device, const Tensor& x) {
  const int64_t each = x.size_per_replica();
  std::vector<float> values(x.replicas * each);
  for (int64_t r = 0; r < x.replicas; ++r)
    device.download(values.data() + r * each, x.data + r * x.stride, static_cast<size_t>(each) * sizeof(float));
  return values;
}

Discriminators::Discriminators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      batch_(context.gan().batch),
      room_(context.privacy() ? context.privacy()->max_rows() : batch_),
      idle_(options.idle),
      objective_(options.objective),
      model_(context.add_model(!options.name.empty()     ? options.name
                               : place == Place::kServer ? "discriminator"
                                                         : "discriminators",
                               context.gan().discriminator,
                               begun_apart(context.gan().discriminator_options, options.name), place,
                               first_here(context.world(), options.replicas), options.lifetime)),
      both_(context.device(), model_.capacity(), room_ + batch_, context.gan().sample(), context.gan().conditional()),
      loss_(context.state().add_loss(MeanLoss::Role::kDiscriminator, model_)),
      generator_loss_(context.state().add_loss(MeanLoss::Role::kGenerator, model_)) {
  if (!idle_.empty()) said_ = TensorBuffer(context.device(), model_.capacity(), batch_, context.gan().sample());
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
  if (judged_.view().x.batch == 0)
    judged_ = BatchBuffer(context_.device(), model_.capacity(), batch_, context_.gan().sample(),
                          context_.gan().conditional());
  return of_these(judged_);
}

std::vector<int64_t> Discriminators::busy() const {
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
    context_.state().for_workers(busy(), steps);
}

bool Discriminators::is_penalized() const {
  const Penalty& penalty = context_.gan().penalty;
  if (!penalty || penalty.every == 1) return static_cast<bool>(penalty);
  World& world = context_.world();
  world.trace().mark_change_every(penalty.every);
  return world.iteration() % penalty.every == 0;  // in md-gan-async, where workers count their own turns
}

void Discriminators::penalize(int64_t l) {
  const Penalty& penalty = context_.gan().penalty;
  const Batch both = of_these(both_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  Batch at = penalty.at == Penalty::At::kReal ? real : penalty.at == Penalty::At::kBoth ? both : fake;
  if (penalty.at == Penalty::At::kBetween) {
    if (between_.view().batch == 0)
      between_ = TensorBuffer(context_.device(), model_.capacity(), batch_, context_.gan().sample());
    at.x = Batch{between_.view(), {}}.replicas(0, model_.replicas()).x;
    copy(*context_.device(), {fake.x, {}}, {at.x, {}});
    if (model_.replicas() > 0)
      context_.device()->run(ops::Blend{.replicas = model_.replicas(),
                                        .batch = batch_,
                                        .cols = at.x.row_size(),
                                        .x = real.x.block(),
                                        .y = at.x.block(),
                                        .key = key(RandomStream::kBlend, l)});
  }
  // The mean over both kinds is half the sum of R1 and R2.
  const double times = penalty.at == Penalty::At::kBoth ? 2 : 1;
  model_.penalize(at.x, {.labels = at.y, .key = key(RandomStream::kPenalty, l)}, times * penalty.weight, penalty.target,
                  loss_.sums());
}

void Discriminators::step(int64_t l, const GradHook& grad_hook) {
  if (place_ == Place::kServer)
    fail(ErrorCode::kUsage,
         "a server's discriminator cannot learn, because the server has no data; train the workers' and average them, "
         "as ren.cpp does");
  if (context_.privacy()) return private_step(l, grad_hook);
  const GanConfig& gan = context_.gan();
  const Batch both = of_these(both_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  context_.shards().sample(key(RandomStream::kSamples, l), static_cast<uint32_t>(gan.local_steps), real);
  const Tensor logits = model_.forward(both.x, {.groups = 2, .labels = both.y, .key = key(RandomStream::kDropout, l)});
  const Tensor gradient = model_.output_gradient();
  if (model_.replicas() > 0) {
    const Tensor real_logits = logits.rows(0, batch_), fake_logits = logits.rows(batch_, batch_);
    ops::GanLoss of_real = loss(ops::GanRole::kReal, real_logits, gradient.rows(0, batch_), real.y),
                 of_fake = loss(ops::GanRole::kFake, fake_logits, gradient.rows(batch_, batch_), fake.y);
    if (gan.relativistic) of_real.rivals = fake_logits.block(), of_fake.rivals = real_logits.block();
    context_.device()->run(of_real);
    context_.device()->run(of_fake);
  }
  loss_.count_pass();
  if (!is_penalized()) return learn_from(model_, model_.output_gradient(), 1.0, grad_hook);
  learn_from(model_, model_.output_gradient(), 1.0, [&](BatchedModel& model) {
    penalize(l);
    if (grad_hook) grad_hook(model);
  });
}

/// Keeps the logits of the latest real samples, to which those of generated ones are compared.
void Discriminators::discriminate_real(const BatchedModel::Pass& pass) {
  if (real_logits_.view().batch == 0)
    real_logits_ = TensorBuffer(context_.device(), model_.capacity(), batch_, model_.network().output());
  BatchedModel::Pass same = pass;
  same.labels = real().y;
  const Tensor logits = model_.forward(real().x, same);
  copy(*context_.device(), {logits, {}}, Batch{real_logits_.view(), {}}.replicas(0, model_.replicas()));
}

ops::GanLoss Discriminators::loss(ops::GanRole role, const Tensor& logits, const Tensor& gradient,
                                  const Labels& labels) const {
  ops::GanLoss op = context_.gan().loss;
  op.role = role, op.replicas = model_.replicas(), op.batch = logits.batch;
  op.logits = logits.block();
  op.labels = labels.block();
  op.dlogits = gradient.block();
  op.loss = loss_.sums();
  op.scale = 1.f / static_cast<float>(batch_);
  return op;
}

/// The same with a Poisson sample in place of X^r, whose gradients are clipped one by one, and noise on their sum.
void Discriminators::private_step(int64_t l, const GradHook& grad_hook) {
  Device& device = *context_.device();
  DpSgd& privacy = *context_.privacy();
  privacy.account(context_.trace().active_workers(), context_.world().iteration());
  const int64_t first = first_worker_ + model_.first(), R = model_.replicas();
  const auto here = context_.membership().local_workers().begin() + first;
  const DpSgd::PoissonBatch drawn = privacy.sample({here, here + R});
  const int64_t n = drawn.rows;
  const Batch real = of_these(both_).rows(0, n), fake = fake_batch();
  context_.shards().pick(drawn.positions, key(RandomStream::kSamples, l), real);
  const BatchedModel::Noise noise = privacy.noise();
  // Dropout and augmentation depend on a sample's row, which depends on the other samples: their key must be secret.
  RandomKey secret = noise.key;
  secret.stream = static_cast<uint32_t>(RandomStream::kDropout);
  const Tensor real_logits = model_.forward(real.x, {.labels = real.y, .key = secret, .counted = batch_});
  const Tensor real_gradient = model_.output_gradient();
  ops::GanLoss per_sample = loss(ops::GanRole::kReal, real_logits, real_gradient, real.y);
  per_sample.loss = {};  // the loss on real samples is not private
  per_sample.scale = 1;
  if (R > 0) device.run(per_sample);
  model_.add_norms(real_gradient, drawn.sq_norms);
  if (R > 0) device.run(per_sample);
  model_.backward_clipped(real_gradient, drawn.sq_norms, privacy.max_grad_norm());

  // Add the noise before the unclipped gradient of the generated samples, which can be large enough to absorb the noise
  // in rounding. Everything after that is post-processing.
  const int64_t P = model_.network().parameters();
  if (R > 0 && !noise_) noise_ = Buffer<float>(context_.device(), model_.capacity() * P);
  const StridedPtr<float> noisy_mean{noise_.data(), P};
  if (R > 0) {
    device.run(ops::RandomFill{
        .replicas = R, .count = P, .y = noisy_mean, .stddev = static_cast<float>(noise.stddev), .key = noise.key});
    device.run(ops::Axpby{
        .replicas = R, .count = P, .x = model_.gradients(), .y = noisy_mean, .b = 1.f / static_cast<float>(batch_)});
  }
  const Tensor fake_logits = model_.forward(fake.x, {.labels = fake.y, .key = key(RandomStream::kDropout, l)});
  if (R > 0) device.run(loss(ops::GanRole::kFake, fake_logits, model_.output_gradient(), fake.y));
  loss_.count_pass();
  model_.backward(Grads::kParams);
  if (R > 0) device.run(ops::Axpby{.replicas = R, .count = P, .x = noisy_mean, .y = model_.gradients()});
  if (grad_hook) grad_hook(model_);
  model_.step();
}

Tensor Discriminators::feedback(const Batch& fake, int64_t draw, const uint32_t* as) {
  const GanConfig& gan = context_.gan();
  BatchedModel::Pass pass{.labels = fake.y, .key = key(RandomStream::kDropout, gan.local_steps + draw)};
  if (as) pass.key.workers = as;
  if (gan.relativistic) discriminate_real(pass);
  const Tensor logits = model_.forward(fake.x, pass);
  if (model_.replicas() > 0) {
    ops::GanLoss op = loss(ops::GanRole::kGenerator, logits, model_.output_gradient(), fake.y);
    op.loss = generator_loss_.sums(), op.scale = 1.f;
    op.kind = objective_.value_or(op.kind);
    if (gan.relativistic) op.rivals = real_logits_.view().block();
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
  context_.state().for_workers(busy(), [&] {
    const Batch all{said_.view(), {}};
    copy(*context_.device(), {feedback(feedback_batch()), {}}, all.replicas(model_.first(), model_.replicas()));
  });
  return Batch{said_.view(), {}}.replicas(0, model_.replicas()).x;
}

Generators::Generators(TrainContext& context, Place place, const Options& options)
    : context_(context),
      place_(place),
      groups_(options.groups),
      model_(context.add_model(
          !options.name.empty()     ? options.name
          : place == Place::kServer ? "generator"
                                    : "generators",
          context.gan().generator.network,
          [&] {
            ModelOptions model = context.gan().generator_options;
            model.trains = options.trains;
            if (!options.optimizes) model.optimizer.kind = "none";
            return begun_apart(model, options.name);
          }(),
          place, first_here(context.world(), options.replicas), options.lifetime)),
      noise_(context.device(), model_.capacity(), options.batch, {1, 1, context.gan().generator.latent},
             context.gan().conditional()) {}

Batch Generators::generate(uint32_t draw) {
  return generate([&](RandomStream stream) {
    const World& world = context_.world();
    return place_ == Place::kServer ? world.rng().server_key(stream, draw)
                                    : world.rng().worker_key(stream, draw, first_worker_ + model_.first());
  });
}

Batch Generators::generate_as(int64_t worker, uint32_t draw) {
  return generate([&](RandomStream stream) { return context_.rng().key_for_worker(worker, stream, draw); });
}

Batch Generators::generate(const std::function<RandomKey(RandomStream)>& key) {
  const Batch noise = noise_.view(model_.replicas());
  sample_latents(*context_.device(), noise, context_.gan().generator.classes, key);
  const BatchedModel::Pass pass{.groups = groups_, .labels = noise.y, .key = key(RandomStream::kGeneratorDropout)};
  return {model_.forward(noise.x, pass), noise.y};
}

void Generators::train_step(const Tensor& feedback, double scale, const GradHook& grad_hook) {
  learn_from(model_, feedback, scale, grad_hook);
}

LocalGans::LocalGans(TrainContext& context, int64_t replicas, StateRegistry::Lifetime lifetime)
    : device_(*context.device()),
      steps_(context.gan().local_steps),
      discriminators_(context, Place::kWorkers, {.replicas = replicas, .lifetime = lifetime}),
      generators_(context, Place::kWorkers,
                  {.batch = context.gan().batch, .replicas = replicas, .lifetime = lifetime}) {}

void LocalGans::train_step(const GradHook& grad_hook) {
  for (int64_t l = 0; l < steps_; ++l) {
    copy(device_, generators_.generate(static_cast<uint32_t>(l)), discriminators_.fake_batch());
    discriminators_.step(l, grad_hook);
  }
  const Batch fake = generators_.generate(static_cast<uint32_t>(steps_));
  generators_.train_step(discriminators_.feedback(fake), 1.0 / static_cast<double>(fake.x.batch), grad_hook);
}

void LocalGans::set_worker_offset(int64_t first) {
  discriminators_.set_worker_offset(first);
  generators_.set_worker_offset(first);
}

}  // namespace agon
