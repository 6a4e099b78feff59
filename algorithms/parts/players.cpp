#include "algorithms/parts/players.h"

#include <algorithm>
#include <numeric>

#include "engine/checksum.h"
#include "kernels/mixing.h"

namespace agon {
namespace {

/// Who begins in this process; `most` 0: all.
std::vector<int64_t> first_here(const World& world, int64_t most) {
  std::vector<int64_t> workers = world.here();
  if (most > 0) workers.resize(most);
  return workers;
}

/// A second player of a kind, which has a name, begins with weights of its own; else it would learn the same.
FleetOptions begun_apart(FleetOptions options, const std::string& name) {
  if (!name.empty() && options.trains && options.optimiser.kind != "none")
    options.init_stream = static_cast<uint32_t>(checksum64(name.data(), name.size()));
  return options;
}

/// A step after the latest forward pass, whose output has the gradient dy. Only shared gradients need memory.
void learn_from(Fleet& fleet, const Tensor& dy, double scale, const Share& share) {
  if (!share) return fleet.learn(dy, scale);
  fleet.backward(dy, Grads::kParams);
  share(fleet);
  fleet.step(scale);
}

}  // namespace

void copy(Device& device, const Batch& from, const Batch& to) {
  if (from.x.replicas != to.x.replicas || from.x.size_per_replica() != to.x.size_per_replica())
    fail(Fault::kUsage, "copy() was given {} x {} numbers, and room for {} x {}", from.x.replicas,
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

void draw_noise(Device& device, const Batch& input, int64_t classes,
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

std::vector<float> numbers(Device& device, const Tensor& x) {
  const int64_t each = x.size_per_replica();
  std::vector<float> values(x.replicas * each);
  for (int64_t r = 0; r < x.replicas; ++r)
    device.download(values.data() + r * each, x.data + r * x.stride, static_cast<size_t>(each) * sizeof(float));
  return values;
}

Discriminators::Discriminators(Stage& stage, Place place, const Options& options)
    : stage_(stage),
      place_(place),
      batch_(stage.game().batch),
      room_(stage.privacy() ? stage.privacy()->most_rows() : batch_),
      idle_(options.idle),
      objective_(options.objective),
      fleet_(stage.add_fleet(!options.name.empty()     ? options.name
                             : place == Place::kServer ? "discriminator"
                                                       : "discriminators",
                             stage.game().discriminator, begun_apart(stage.game().discriminator_options, options.name),
                             place, first_here(stage.world(), options.replicas), options.lasts)),
      both_(stage.device(), fleet_.capacity(), room_ + batch_, stage.game().sample(), stage.game().conditional()),
      loss_(stage.state().add_loss(MeanLoss::Of::kDiscriminator, fleet_)),
      generator_loss_(stage.state().add_loss(MeanLoss::Of::kGenerator, fleet_)) {
  if (!idle_.empty()) said_ = TensorBuffer(stage.device(), fleet_.capacity(), batch_, stage.game().sample());
  if (place == Place::kWorkers) fleet_.set_replicas(std::min(fleet_.capacity(), std::ssize(stage.world().here())));
}

RandomKey Discriminators::key(RandomStream stream, int64_t draw) const {
  const World& world = stage_.world();
  const auto number = static_cast<uint32_t>(draw);
  return place_ == Place::kServer ? world.server_key(stream, number)
                                  : world.worker_key(stream, number, first_worker_ + fleet_.first());
}

Batch Discriminators::judged() {
  if (judged_.view().x.batch == 0)
    judged_ =
        BatchBuffer(stage_.device(), fleet_.capacity(), batch_, stage_.game().sample(), stage_.game().conditional());
  return of_these(judged_);
}

std::vector<int64_t> Discriminators::busy() const {
  std::vector<int64_t> list = stage_.world().hosts();
  std::erase_if(list, [&](int64_t worker) { return std::binary_search(idle_.begin(), idle_.end(), worker); });
  return list;
}

void Discriminators::learn() {
  const auto steps = [&] {
    for (int64_t l = 0; l < stage_.game().local_steps; ++l) step(l);
  };
  if (idle_.empty())
    steps();
  else
    stage_.state().among(busy(), steps);
}

bool Discriminators::is_penalised() const {
  const Penalty& penalty = stage_.game().penalty;
  if (!penalty || penalty.every == 1) return static_cast<bool>(penalty);
  World& world = stage_.world();
  world.journal().differs_every(penalty.every);
  return world.iteration() % penalty.every == 0;  // in md-gan-async, where workers count their own turns
}

void Discriminators::penalise(int64_t l) {
  const Penalty& penalty = stage_.game().penalty;
  const Batch both = of_these(both_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  Batch at = penalty.at == Penalty::At::kReal ? real : penalty.at == Penalty::At::kBoth ? both : fake;
  if (penalty.at == Penalty::At::kBetween) {
    if (between_.view().batch == 0)
      between_ = TensorBuffer(stage_.device(), fleet_.capacity(), batch_, stage_.game().sample());
    at.x = Batch{between_.view(), {}}.replicas(0, fleet_.replicas()).x;
    copy(*stage_.device(), {fake.x, {}}, {at.x, {}});
    if (fleet_.replicas() > 0)
      stage_.device()->run(ops::Blend{.replicas = fleet_.replicas(),
                                      .batch = batch_,
                                      .cols = at.x.row_size(),
                                      .x = real.x.block(),
                                      .y = at.x.block(),
                                      .key = key(RandomStream::kBlend, l)});
  }
  // The mean over both kinds is half the sum of R1 and R2.
  const double times = penalty.at == Penalty::At::kBoth ? 2 : 1;
  fleet_.penalise(at.x, {.labels = at.y, .key = key(RandomStream::kPenalty, l)}, times * penalty.weight, penalty.target,
                  loss_.sums());
}

void Discriminators::step(int64_t l, const Share& share) {
  if (place_ == Place::kServer)
    fail(Fault::kUsage,
         "a server's discriminator cannot learn, because the server has no data; train the workers' and average them, "
         "as ren.cpp does");
  if (stage_.privacy()) return private_step(l, share);
  const Game& game = stage_.game();
  const Batch both = of_these(both_), real = both.rows(0, batch_), fake = both.rows(batch_, batch_);
  stage_.shards().sample(key(RandomStream::kSamples, l), static_cast<uint32_t>(game.local_steps), real);
  const Tensor logits = fleet_.forward(both.x, {.groups = 2, .labels = both.y, .key = key(RandomStream::kDropout, l)});
  const Tensor gradient = fleet_.output_gradient();
  if (fleet_.replicas() > 0) {
    const Tensor real_logits = logits.rows(0, batch_), fake_logits = logits.rows(batch_, batch_);
    ops::GanLoss of_real = loss(ops::GanRole::kReal, real_logits, gradient.rows(0, batch_), real.y),
                 of_fake = loss(ops::GanRole::kFake, fake_logits, gradient.rows(batch_, batch_), fake.y);
    if (game.relativistic) of_real.rivals = fake_logits.block(), of_fake.rivals = real_logits.block();
    stage_.device()->run(of_real);
    stage_.device()->run(of_fake);
  }
  loss_.count_pass();
  if (!is_penalised()) return learn_from(fleet_, fleet_.output_gradient(), 1.0, share);
  learn_from(fleet_, fleet_.output_gradient(), 1.0, [&](Fleet& fleet) {
    penalise(l);
    if (share) share(fleet);
  });
}

/// Keeps the logits of the latest real samples, to which those of generated ones are compared.
void Discriminators::judge_real(const Fleet::Pass& pass) {
  if (real_logits_.view().batch == 0)
    real_logits_ = TensorBuffer(stage_.device(), fleet_.capacity(), batch_, fleet_.network().output());
  Fleet::Pass same = pass;
  same.labels = real().y;
  const Tensor logits = fleet_.forward(real().x, same);
  copy(*stage_.device(), {logits, {}}, Batch{real_logits_.view(), {}}.replicas(0, fleet_.replicas()));
}

ops::GanLoss Discriminators::loss(ops::GanRole role, const Tensor& logits, const Tensor& gradient,
                                  const Labels& labels) const {
  ops::GanLoss op = stage_.game().loss;
  op.role = role, op.replicas = fleet_.replicas(), op.batch = logits.batch;
  op.logits = logits.block();
  op.labels = labels.block();
  op.dlogits = gradient.block();
  op.loss = loss_.sums();
  op.scale = 1.f / static_cast<float>(batch_);
  return op;
}

/// The same with a Poisson sample in place of X^r, whose gradients are clipped one by one, and noise on their sum.
void Discriminators::private_step(int64_t l, const Share& share) {
  Device& device = *stage_.device();
  Privacy& privacy = *stage_.privacy();
  privacy.charge(stage_.world().journal().crew(), stage_.world().iteration());
  const int64_t first = first_worker_ + fleet_.first(), R = fleet_.replicas();
  const auto here = stage_.world().here().begin() + first;
  const Privacy::Draw drawn = privacy.draw({here, here + R});
  const int64_t n = drawn.rows;
  const Batch real = of_these(both_).rows(0, n), fake = generated();
  stage_.shards().pick(drawn.positions, key(RandomStream::kSamples, l), real);
  const Fleet::Noise noise = privacy.noise();
  // Dropout and augmentation depend on a sample's row, which depends on the other samples: their key must be secret.
  RandomKey secret = noise.key;
  secret.stream = static_cast<uint32_t>(RandomStream::kDropout);
  const Tensor real_logits = fleet_.forward(real.x, {.labels = real.y, .key = secret, .counted = batch_});
  const Tensor real_gradient = fleet_.output_gradient();
  ops::GanLoss per_sample = loss(ops::GanRole::kReal, real_logits, real_gradient, real.y);
  per_sample.loss = {};  // the loss on real samples is not private
  per_sample.scale = 1;
  if (R > 0) device.run(per_sample);
  fleet_.add_norms(real_gradient, drawn.squares);
  if (R > 0) device.run(per_sample);
  fleet_.backward_clipped(real_gradient, drawn.squares, privacy.clip());

  // Add the noise before the unclipped gradient of the generated samples, which can be large enough to absorb the noise
  // in rounding. Everything after that is post-processing.
  const int64_t P = fleet_.network().parameters();
  if (R > 0 && !noise_) noise_ = Buffer<float>(stage_.device(), fleet_.capacity() * P);
  const Floats noisy_mean{noise_.data(), P};
  if (R > 0) {
    device.run(ops::RandomFill{.replicas = R,
                               .count = P,
                               .y = noisy_mean,
                               .deviation = static_cast<float>(noise.deviation),
                               .key = noise.key});
    device.run(ops::Axpby{
        .replicas = R, .count = P, .x = fleet_.gradients(), .y = noisy_mean, .b = 1.f / static_cast<float>(batch_)});
  }
  const Tensor fake_logits = fleet_.forward(fake.x, {.labels = fake.y, .key = key(RandomStream::kDropout, l)});
  if (R > 0) device.run(loss(ops::GanRole::kFake, fake_logits, fleet_.output_gradient(), fake.y));
  loss_.count_pass();
  fleet_.backward(Grads::kParams);
  if (R > 0) device.run(ops::Axpby{.replicas = R, .count = P, .x = noisy_mean, .y = fleet_.gradients()});
  if (share) share(fleet_);
  fleet_.step();
}

Tensor Discriminators::feedback(const Batch& fake, int64_t draw, const uint32_t* as) {
  const Game& game = stage_.game();
  Fleet::Pass pass{.labels = fake.y, .key = key(RandomStream::kDropout, game.local_steps + draw)};
  if (as) pass.key.workers = as;
  if (game.relativistic) judge_real(pass);
  const Tensor logits = fleet_.forward(fake.x, pass);
  if (fleet_.replicas() > 0) {
    ops::GanLoss op = loss(ops::GanRole::kGenerator, logits, fleet_.output_gradient(), fake.y);
    op.loss = generator_loss_.sums(), op.scale = 1.f;
    op.kind = objective_.value_or(op.kind);
    if (game.relativistic) op.rivals = real_logits_.view().block();
    stage_.device()->run(op);
  }
  generator_loss_.count_pass();
  Tensor F = fleet_.backward(Grads::kInput);
  F.batch = fake.x.batch;
  return F;
}

Tensor Discriminators::feedback() {
  stage_.world().expect_collection();
  if (idle_.empty()) return feedback(judged());
  stage_.state().among(busy(), [&] {
    const Batch all{said_.view(), {}};
    copy(*stage_.device(), {feedback(judged()), {}}, all.replicas(fleet_.first(), fleet_.replicas()));
  });
  return Batch{said_.view(), {}}.replicas(0, fleet_.replicas()).x;
}

Generators::Generators(Stage& stage, Place place, const Options& options)
    : stage_(stage),
      place_(place),
      groups_(options.groups),
      fleet_(stage.add_fleet(
          !options.name.empty()     ? options.name
          : place == Place::kServer ? "generator"
                                    : "generators",
          stage.game().generator.network,
          [&] {
            FleetOptions fleet = stage.game().generator_options;
            fleet.trains = options.trains;
            if (!options.optimises) fleet.optimiser.kind = "none";
            return begun_apart(fleet, options.name);
          }(),
          place, first_here(stage.world(), options.replicas), options.lasts)),
      noise_(stage.device(), fleet_.capacity(), options.batch, {1, 1, stage.game().generator.latent},
             stage.game().conditional()) {}

Batch Generators::generate(uint32_t draw) {
  return generate([&](RandomStream stream) {
    const World& world = stage_.world();
    return place_ == Place::kServer ? world.server_key(stream, draw)
                                    : world.worker_key(stream, draw, first_worker_ + fleet_.first());
  });
}

Batch Generators::generate_as(int64_t worker, uint32_t draw) {
  return generate([&](RandomStream stream) { return stage_.world().key_of(worker, stream, draw); });
}

Batch Generators::generate(const std::function<RandomKey(RandomStream)>& key) {
  const Batch noise = noise_.view(fleet_.replicas());
  draw_noise(*stage_.device(), noise, stage_.game().generator.classes, key);
  const Fleet::Pass pass{.groups = groups_, .labels = noise.y, .key = key(RandomStream::kGeneratorDropout)};
  return {fleet_.forward(noise.x, pass), noise.y};
}

void Generators::learn(const Tensor& feedback, double scale, const Share& share) {
  learn_from(fleet_, feedback, scale, share);
}

LocalGans::LocalGans(Stage& stage, int64_t replicas, State::Lasts lasts)
    : device_(*stage.device()),
      steps_(stage.game().local_steps),
      discriminators_(stage, Place::kWorkers, {.replicas = replicas, .lasts = lasts}),
      generators_(stage, Place::kWorkers, {.batch = stage.game().batch, .replicas = replicas, .lasts = lasts}) {}

void LocalGans::learn(const Share& share) {
  for (int64_t l = 0; l < steps_; ++l) {
    copy(device_, generators_.generate(static_cast<uint32_t>(l)), discriminators_.generated());
    discriminators_.step(l, share);
  }
  const Batch fake = generators_.generate(static_cast<uint32_t>(steps_));
  generators_.learn(discriminators_.feedback(fake), 1.0 / static_cast<double>(fake.x.batch), share);
}

void LocalGans::stand_for(int64_t first) {
  discriminators_.stand_for(first);
  generators_.stand_for(first);
}

}  // namespace agon
