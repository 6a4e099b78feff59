// Fitness evaluation for spatial coevolution, and the forward passes that it shares with training.
#include "algorithms/coevolution/fitness.h"

#include <algorithm>

namespace agon {

/// Points to the loss sums on the device, of `candidates` networks against `opponents` networks in each of N cells.
struct FitnessEvaluator::Sums {
  int64_t candidates;
  int64_t opponents;
  float* u;          // [candidates][opponents][N]: the generators' losses
  float* v;          // [candidates][opponents][N]: the discriminators' losses on generated samples
  float* v_real;     // [candidates][N]: the discriminators' losses on real samples
  float* discarded;  // [N]: receives losses that are not needed

  /// Returns the number of sums per cell.
  static int64_t count(int64_t candidates, int64_t opponents) { return 2 * candidates * opponents + candidates + 1; }
};

FitnessEvaluator::FitnessEvaluator(TrainContext& context, const LipizzanerOptions& options)
    : context_(context),
      world_(context.world()),
      gan_(context.gan()),
      options_(options),
      opponent_u_(add_opponents("rival generators", gan_.generator.network, gan_.generator_options, false)),
      opponent_v_(add_opponents("rival discriminators", gan_.discriminator, gan_.discriminator_options, true)),
      noise_(context.device(), cells(), gan_.batch, {1, 1, gan_.generator.latent}, gan_.conditional()),
      real_(context.device(), cells(), gan_.batch, gan_.sample(), gan_.conditional()),
      scratch_gradient_(context.device(), cells(), gan_.batch, gan_.discriminator->output()),
      sums_(context.device(), Sums::count(largest_neighborhood(), largest_neighborhood()) * cells()),
      tick_(context.device(), 1),
      batch_number_(context.device(), 1),
      first_cell_(context.device(), cells()) {
  if (gan_.generator.condition() || gan_.burn_in().iterations > 0)
    fail(ErrorCode::kUsage,
         "lipizzaner does not support attributes, gan.condition_channels or gan.burn_in; remove them");
  loss_ = gan_.objective.pointwise_loss("lipizzaner");
}

Model FitnessEvaluator::add_opponents(const char* name, std::shared_ptr<const Network> network, ModelOptions options,
                                      bool differentiable) {
  options.trains = false;
  options.differentiable = differentiable;
  return context_.add_model(name, std::move(network), options, Place::kWorkers, world_.membership().local_workers(),
                            StateRegistry::Lifetime::kIteration);
}

void FitnessEvaluator::begin_epoch(int64_t batches) {
  const Membership& workers = world_.membership();
  neighborhoods_ = workers.replicas_of(options_.neighborhoods(workers.alive()));
  now_ = static_cast<uint64_t>(world_.iteration()) << 24;  // leaves 2^24 ticks for each epoch
  tick_.set(std::span<const uint64_t>(&now_, 1));
  const auto before_first = static_cast<uint64_t>(world_.iteration() * batches - 1);
  batch_number_.set(std::span<const uint64_t>(&before_first, 1));
}

KeySource FitnessEvaluator::generator_keys() const {
  return [this](RandomStream stream) {
    return key(stream == RandomStream::kGeneratorDropout ? RandomStream::kDropout : stream);
  };
}

KeySource FitnessEvaluator::discriminator_keys() const {
  return [this](RandomStream stream) {
    if (stream != RandomStream::kSamples) return key(stream, 1);  // Draw 0 is the generator's.
    RandomKey samples = data_key(stream, 0);
    samples.iteration = batch_number_.data();
    return samples;
  };
}

void FitnessEvaluator::advance_tick() {
  ++now_;
  run(ops::Advance{tick_.data()});
}

RandomKey FitnessEvaluator::key(RandomStream stream, uint32_t draw) const {
  RandomKey key = world_.rng().worker_key(stream, draw);
  key.iteration = tick_.data();
  return key;
}

RandomKey FitnessEvaluator::data_key(RandomStream stream, uint32_t draw) const {
  RandomKey key = world_.rng().worker_key(stream, draw);
  if (options_.reference_impl) key.workers = first_cell_.data();
  return key;
}

HostRandom FitnessEvaluator::host_random(int64_t replica, Draw draw) const {
  return HostRandom(gan_.seed, RandomStream::kAlgorithm,
                    static_cast<uint32_t>(world_.membership().local_workers()[replica]), now_,
                    static_cast<uint32_t>(draw));
}

Batch FitnessEvaluator::generate(const Model& generators) {
  const Batch z = noise_.view(cells());
  if (cells() > 0) randn(world_.device(), z.x, key(RandomStream::kNoise));
  if (cells() > 0 && z.y) randint(world_.device(), z.y, gan_.generator.classes, key(RandomStream::kLabels));
  return {LocalReplicas(generators).forward(z, key(RandomStream::kDropout, 0)), z.y};
}

Tensor FitnessEvaluator::discriminate(const Model& discriminators, const Batch& batch) const {
  return LocalReplicas(discriminators).forward(batch, key(RandomStream::kDropout, 1), gan_.part_without_backbone());
}

void FitnessEvaluator::loss(ops::GanRole role, const Tensor& logits, const Labels& labels, float* sums) {
  ops::GanLoss op = loss_;
  op.role = role;
  op.replicas = cells();
  op.batch = logits.batch;
  op.scale = 1;
  op.logits = logits.block();
  op.labels = labels.block();
  op.dlogits = scratch_gradient_.view().block();
  op.loss = {sums, 1};
  run(op);
}

/// Adds the losses of the generators `u` and the discriminators `v` to `sums_u` and `sums_v` [N], over
/// algorithm.fitness_batches generated batches.
void FitnessEvaluator::accumulate_fake_losses(const Model& u, const Model& v, float* sums_u, float* sums_v) {
  for (int64_t s = 0; s < options_.fitness_batches; ++s) {
    const Batch fake = generate(u);
    const Tensor logits = discriminate(v, fake);
    loss(ops::GanRole::kGenerator, logits, fake.y, sums_u);
    loss(ops::GanRole::kFake, logits, fake.y, sums_v);
    advance_tick();
  }
}

/// Adds the losses of the discriminators `v` to `sums` [N], over this iteration's S batches of real samples.
void FitnessEvaluator::accumulate_real_losses(const Model& v, float* sums) {
  const auto S = static_cast<uint32_t>(options_.fitness_batches);
  const Batch real = real_.view(cells());
  for (uint32_t s = 0; s < S; ++s) {
    context_.shards().sample(data_key(RandomStream::kAlgorithm, s), S, real);
    loss(ops::GanRole::kReal, discriminate(v, real), real.y, sums);
    advance_tick();
  }
}

void FitnessEvaluator::load(const Model& members, const std::vector<int64_t>& positions, const Model& to,
                            bool with_optimizer_state) const {
  std::vector<int64_t> sources;
  for (int64_t r = 0; r < cells(); ++r)
    sources.push_back(neighborhoods_[r][positions[r] < std::ssize(neighborhoods_[r]) ? positions[r] : 0]);
  LocalReplicas(to).copy_from(members, sources, with_optimizer_state);
}

void FitnessEvaluator::load_opponents(const Model& members, int64_t position, const Model& to) const {
  load(members, std::vector<int64_t>(cells(), position), to, /*with_optimizer_state=*/false);
}

/// Returns zeroed sums, at the same device address in every call.
FitnessEvaluator::Sums FitnessEvaluator::zeroed_sums(int64_t candidates, int64_t opponents) {
  const int64_t N = cells();
  run(ops::Fill{1, Sums::count(candidates, opponents) * N, {sums_.data(), 0}, 0.f});
  float* const u = sums_.data();
  float* const v = u + candidates * opponents * N;
  float* const real = v + candidates * opponents * N;
  return {.candidates = candidates,
          .opponents = opponents,
          .u = u,
          .v = v,
          .v_real = real,
          .discarded = real + candidates * N};
}

FitnessEvaluator::Fitness FitnessEvaluator::evaluate_neighborhoods(const Model& generators,
                                                                   const Model& discriminators) {
  const int64_t n = largest_neighborhood();
  const int64_t N = cells();
  // All N cells evaluate their generator i against their discriminator j at once.
  const Sums sums = zeroed_sums(n, n);
  for (int64_t j = 0; j < n; ++j) {
    load_opponents(discriminators, j, opponent_v_);
    accumulate_real_losses(opponent_v_, sums.v_real + j * N);
    for (int64_t i = 0; i < n; ++i) {
      load_opponents(generators, i, opponent_u_);
      accumulate_fake_losses(opponent_u_, opponent_v_, sums.u + (i * n + j) * N, sums.v + (j * n + i) * N);
    }
  }
  return fitness(sums);
}

FitnessEvaluator::Fitness FitnessEvaluator::evaluate_pairs(const Model& u, const Model& v, const Model& generators,
                                                           const Model& discriminators) {
  const int64_t n = largest_neighborhood();
  const int64_t N = cells();
  const Sums sums = zeroed_sums(1, n);
  accumulate_real_losses(v, sums.v_real);
  // Each cell's trained generator u meets its neighbor k's discriminator, and its discriminator v that one's generator.
  for (int64_t k = 0; k < n; ++k) {
    load_opponents(discriminators, k, opponent_v_);
    load_opponents(generators, k, opponent_u_);
    accumulate_fake_losses(u, opponent_v_, sums.u + k * N, sums.discarded);
    accumulate_fake_losses(opponent_u_, v, sums.discarded, sums.v + k * N);
  }
  return fitness(sums);
}

/// Converts `sums` to mean losses over each cell's opponents. Ignores the padding of small neighborhoods.
FitnessEvaluator::Fitness FitnessEvaluator::fitness(const Sums& sums) const {
  const std::vector<float> host_sums = sums_.host();
  const auto sum = [&](const float* block, size_t i) {
    return host_sums[static_cast<size_t>(block - sums_.data()) + i];
  };
  const auto N = static_cast<size_t>(cells());
  const size_t width = static_cast<size_t>(sums.opponents) * N;  // sums per candidate
  const double batches = static_cast<double>(options_.fitness_batches);
  Fitness result{Losses(N), Losses(N)};
  for (size_t r = 0; r < N; ++r) {
    const size_t opponents = neighborhoods_[r].size();
    for (size_t i = 0; i < std::min(opponents, static_cast<size_t>(sums.candidates)); ++i) {
      double sum_u = 0;
      double sum_v = 0;
      for (size_t k = 0; k < opponents; ++k) {
        sum_u += sum(sums.u, i * width + k * N + r);
        sum_v += sum(sums.v, i * width + k * N + r);
      }
      const double passes = batches * static_cast<double>(opponents);
      result.u[r].push_back(sum_u / passes);
      result.v[r].push_back(sum_v / passes + sum(sums.v_real, i * N + r) / batches);
    }
  }
  return result;
}

}  // namespace agon
