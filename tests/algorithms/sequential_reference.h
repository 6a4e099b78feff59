#pragma once

// Sequential reference implementations of the algorithms: each participant has its own unbatched model, and they run
// one after another.

#include <optional>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/context.h"
#include "engine/distributed/batch.h"
#include "tests/support/training.h"

namespace agon::training {

/// Holds one participant's model (a single replica).
using ModelPtr = std::unique_ptr<BatchedModel>;

/// Runs the algorithms worker by worker and batch by batch, in the papers' order. The server's models, if any, are G(0)
/// and D(0).
class SequentialReference {
 public:
  SequentialReference(const Settings& settings, const DataSource& data)
      : context_(settings, data), gan_(context_.gan()), device_(context_.device()), N_(gan_.workers), b_(gan_.batch) {
    const std::string name = settings.text("algorithm.name");
    const bool on_server = name.starts_with("md-gan") || name == "ua-gan" || name == "f2u";
    for (int64_t n = 0; n < N_; ++n)
      G_.push_back(make_model(gan_.generator.network, gan_.generator_options, n, on_server));
    for (int64_t n = 0; n < N_; ++n) D_.push_back(make_model(gan_.discriminator, gan_.discriminator_options, n));
  }

  /// Runs one MD-GAN iteration.
  void md_gan_iteration(int64_t k, int64_t swap_every) {
    context_.world().next_iteration();
    const int64_t i = context_.world().iteration();
    BatchedModel& G = *G_[0];
    // Server: K = {X^(1) .. X^(k)}.
    const Batch z = noise(kServerRandomId, k * b_, 0);
    std::vector<Samples> X;
    for (int64_t j = 0; j < k; ++j) X.push_back(generate(G, z.rows(j * b_, b_)));

    std::vector<std::vector<float>> sums(k);
    for (int64_t n = 1; n <= N_; ++n) {
      train_step(n - 1, X[(n + 1) % k]);
      const std::vector<float> F = feedback(n - 1, X[n % k]);
      // Delta w has the factor 1/(N b). Sum in worker order, as the engine does.
      const float scale = 1.f / static_cast<float>(N_ * b_);
      std::vector<float>& sum = sums[n % k];
      const bool first = sum.empty();
      sum.resize(F.size());
      for (size_t i = 0; i < F.size(); ++i) sum[i] = first ? scale * F[i] : std::fma(scale, F[i], sum[i]);
    }

    // Server: sum the gradients of the k batches, then take one step.
    std::vector<float> total(gan_.generator.network->parameters(), 0.f);
    for (int64_t j = 0; j < k; ++j) {
      const std::vector<float> part = gradient(G, z.rows(j * b_, b_), sums[j]);
      for (size_t i = 0; i < total.size(); ++i) total[i] += part[i];
    }
    step(*G_[0], total, 1.0);

    if (swap_every == 0 || i % swap_every != 0) return;
    HostRandom random(gan_.seed, RandomStream::kMixing, kServerRandomId, static_cast<uint64_t>(i));
    const std::vector<int64_t> target = detail::swap_targets(SwapKind::kDerangement, N_, random);
    std::vector<GeneratorWeights> theta;
    for (const ModelPtr& D : D_) theta.push_back({D->replica_weights(0), D->replica_state(0)});
    for (int64_t n = 0; n < N_; ++n) D_[target[n]]->set_replica(0, theta[n].weights, theta[n].state);
  }

  /// Returns the generator's loss for a sample of class y (-1: none), given all workers' logits.
  using Objective = std::function<double(const std::vector<double>& logits, int64_t y)>;
  /// Runs one iteration of UA-GAN or F2U, differentiating `objective` numerically. F_n is the gradient of -log D_n or,
  /// with `wrt_logits`, of -logit_n.
  void objective_iteration(const Objective& objective, bool wrt_logits) {
    if (wrt_logits) generator_loss_ = ops::GanLossKind::kWasserstein;
    context_.world().next_iteration();
    const Batch z = noise(kServerRandomId, b_, 0);
    const Samples X = generate(*G_[0], z);
    std::vector<std::vector<float>> F, logits;
    for (int64_t n = 0; n < N_; ++n) {
      train_step(n, X);
      F.push_back(input_gradient(*D_[n], X, 0, 0));  // same augmentation on all workers
      logits.push_back(latest_logits_);
    }
    // Chain rule: the weight of F_n is d objective / d (the loss that F_n is the gradient of).
    constexpr double kStep = 1e-7;  // smaller than the difference between two workers
    std::vector<float> sum(F[0].size());
    const size_t d = F[0].size() / static_cast<size_t>(b_), heads = logits[0].size() / static_cast<size_t>(b_);
    for (size_t i = 0; i < static_cast<size_t>(b_); ++i) {
      std::vector<double> sample_logits;
      for (const auto& own : logits) sample_logits.push_back(own[i * heads]);
      std::vector<double> total(d);
      for (size_t n = 0; n < F.size(); ++n) {
        const auto change = [&](auto f) {
          std::vector<double> more = sample_logits, less = sample_logits;
          more[n] += kStep, less[n] -= kStep;
          return f(more) - f(less);
        };
        const double weight = change([&](const auto& l) { return objective(l, X.y.empty() ? -1 : X.y[i]); }) /
                              change([&](const auto& l) { return wrt_logits ? -l[n] : std::log1p(std::exp(-l[n])); });
        for (size_t e = 0; e < d; ++e) total[e] += weight * F[n][i * d + e];
      }
      std::copy(total.begin(), total.end(), sum.begin() + static_cast<std::ptrdiff_t>(i * d));
    }
    step(*G_[0], gradient(*G_[0], z, sum), 1.0 / static_cast<double>(b_));
  }

  /// Runs one local GAN iteration on every worker.
  void local_iteration() {
    std::vector<int64_t> all_workers(N_);
    std::iota(all_workers.begin(), all_workers.end(), 0);
    local_iteration(all_workers);
  }
  void local_iteration(const std::vector<int64_t>& devices) {
    context_.world().next_iteration();
    for (const int64_t n : devices) {
      BatchedModel& G = *G_[n];
      const auto id = static_cast<uint32_t>(n), L = static_cast<uint32_t>(gan_.local_steps);
      for (uint32_t l = 0; l < L; ++l) {
        discriminator_gradient(n, generate(G, noise(id, b_, l)), l);
        D_[n]->optimizer().step();
      }
      const Batch z = noise(id, b_, L);
      step(G, gradient(G, z, feedback(n, generate(G, z))), 1.0 / static_cast<double>(b_));
    }
  }

  /// Runs one FedAvg iteration with the workers' `weights` (empty: equal; Hardy et al. 2019, section III.c).
  void fl_gan_iteration(int64_t round, const std::vector<double>& weights = {}) {
    local_iteration();
    if (round == 0 || context_.world().iteration() % round != 0) return;
    double total = 0;
    std::vector<float> row;
    for (int64_t n = 0; n < N_; ++n) total += weights.empty() ? 1.0 : weights[n];
    for (int64_t n = 0; n < N_; ++n) row.push_back(static_cast<float>((weights.empty() ? 1.0 : weights[n]) / total));
    const std::vector<std::vector<float>> M(N_, row);
    mix(G_, M), mix(D_, M);
  }

  /// Runs one turn of cyclic weight transfer (Chang et al. 2018), in which worker `n` continues from `previous`.
  void cyclic_turn(int64_t previous, int64_t n) {
    context_.world().next_iteration();
    for (auto* models : {&G_, &D_})
      (*models)[n]->set_replica(0, (*models)[previous]->replica_weights(0), (*models)[previous]->replica_state(0));
    context_.rng().for_steps(gan_.local_steps, [&](int64_t) {
      constexpr uint32_t l = 0;  // The steps count as iterations.
      const Batch z = noise(static_cast<uint32_t>(n), b_, l);
      const Samples X = generate(*G_[n], z);
      discriminator_gradient(n, X, l);
      D_[n]->optimizer().step();
      step(*G_[n], gradient(*G_[n], z, feedback(n, X)), 1.0 / static_cast<double>(b_));
    });
  }

  /// Runs one FeGAN round (Guirguis et al. 2020): `now` train for K iterations, and `next` receive the average.
  void fegan_round(int64_t K, const std::vector<int64_t>& now, const std::vector<double>& weights,
                   const std::vector<int64_t>& next) {
    for (int64_t i = 0; i < K; ++i) local_iteration(now);
    std::vector<std::vector<float>> M(N_, std::vector<float>(N_, 0.f));
    double total = 0;
    for (const int64_t n : now) total += weights[n];
    for (size_t i = 0; i < M.size(); ++i)
      if (std::find(next.begin(), next.end(), i) == next.end())
        M[i][i] = 1;
      else
        for (const int64_t n : now) M[i][n] = static_cast<float>(weights[n] / total);
    mix(G_, M), mix(D_, M);
  }

  /// Applies theta' = M theta with a dense M, skipping zero entries.
  void mix(std::vector<ModelPtr>& models, const std::vector<std::vector<float>>& M) {
    std::vector<GeneratorWeights> mixed(models.size());
    for (size_t i = 0; i < models.size(); ++i) {
      const auto add = [](float weight, std::vector<float>& sum, const std::vector<float>& one) {
        const bool first = sum.empty();
        sum.resize(one.size());
        for (size_t e = 0; e < one.size(); ++e) sum[e] = first ? weight * one[e] : std::fma(weight, one[e], sum[e]);
      };
      // Gossip sums a worker's own model first, then the received ones.
      std::vector<size_t> order{i};
      for (size_t j = 0; j < models.size(); ++j)
        if (j != i) order.push_back(j);
      if (!own_first_) std::sort(order.begin(), order.end());
      for (size_t j : order)
        if (M[i][j] > 0) {
          add(M[i][j], mixed[i].weights, models[j]->replica_weights(0));
          add(M[i][j], mixed[i].state, models[j]->replica_state(0));
        }
    }
    for (size_t i = 0; i < models.size(); ++i) models[i]->set_replica(0, mixed[i].weights, mixed[i].state);
  }

  /// Runs one gossip iteration (Hardy et al. 2018, section 2.1, variant iii or, if `independent`, iv).
  void gossip_iteration(int64_t round, bool independent) {
    local_iteration();
    const int64_t i = context_.world().iteration();
    if (i % round != 0) return;
    own_first_ = true;
    HostRandom random(gan_.seed, RandomStream::kMixing, kServerRandomId, static_cast<uint64_t>(i));
    const auto matrix = [&](const std::vector<int64_t>& target) {
      std::vector<std::vector<float>> M(N_, std::vector<float>(N_, 0.f));
      for (size_t n = 0; n < target.size(); ++n) {
        EXPECT_NE(target[n], static_cast<int64_t>(n)) << "a worker must not send to itself";
        M[target[n]][n] = 1.f;
      }
      for (size_t n = 0; n < M.size(); ++n) {
        M[n][n] = 1.f;
        const float parts = std::accumulate(M[n].begin(), M[n].end(), 0.f);
        for (float& weight : M[n]) weight *= 1.f / parts;
      }
      return M;
    };
    const std::vector<int64_t> G_targets = gossip_targets(N_, random);
    const std::vector<int64_t> D_targets = independent ? gossip_targets(N_, random, G_targets) : G_targets;
    for (size_t n = 0; independent && N_ > 2 && n < G_targets.size(); ++n)
      EXPECT_NE(G_targets[n], D_targets[n]) << "G and D must go to different peers";
    mix(G_, matrix(G_targets));
    mix(D_, matrix(D_targets));
  }

  /// Runs one iteration in which gradients are averaged over all workers before each step.
  void all_reduce_iteration() {
    context_.world().next_iteration();
    const auto mean = [&](const std::vector<std::vector<float>>& all) {
      std::vector<float> sum = all.front();
      const float weight = static_cast<float>(1.0 / static_cast<double>(N_));
      for (float& value : sum) value *= weight;
      for (size_t n = 1; n < all.size(); ++n)
        for (size_t i = 0; i < sum.size(); ++i) sum[i] = std::fma(weight, all[n][i], sum[i]);
      return sum;
    };
    const auto L = static_cast<uint32_t>(gan_.local_steps);
    for (uint32_t l = 0; l < L; ++l) {
      std::vector<std::vector<float>> all;
      for (int64_t n = 0; n < N_; ++n) {
        discriminator_gradient(n, generate(*G_[n], noise(static_cast<uint32_t>(n), b_, l)), l);
        all.push_back(host_gradients(*D_[n]));
      }
      const std::vector<float> shared = mean(all);
      for (const ModelPtr& D : D_) step(*D, shared, 1.0);
    }
    std::vector<std::vector<float>> all;
    for (int64_t n = 0; n < N_; ++n) {
      BatchedModel& G = *G_[n];
      const Batch z = noise(static_cast<uint32_t>(n), b_, L);
      all.push_back(gradient(G, z, feedback(n, generate(G, z))));
    }
    const std::vector<float> shared = mean(all);
    for (const ModelPtr& G : G_) step(*G, shared, 1.0 / static_cast<double>(b_));
  }

  /// Runs one round of Ren et al. 2021, Algorithms 1 to 3, on the devices S. G(k) and D(k) are device k's models; the
  /// server has separate ones.
  void ren_round(bool serial, int64_t generator_steps, const std::vector<int64_t>& S) {
    const int64_t own = context_.settings().integer("algorithm.server_batch"), M = own > 0 ? own : b_;
    if (!server_G_) {
      server_G_ = make_model(gan_.generator.network, gan_.generator_options, 0, true);
      server_D_ = make_model(gan_.discriminator, gan_.discriminator_options, 0, true);
    }
    context_.world().next_iteration();
    for (int64_t k : S)
      for (int64_t j = 0; j < gan_.local_steps; ++j) {
        const auto draw = static_cast<uint32_t>(j);
        discriminator_gradient(k, generate(*G_[k], noise(static_cast<uint32_t>(k), b_, draw)), draw);
        D_[k]->optimizer().step();
      }
    const auto update_generator = [&] {
      for (int64_t j = 0; j < generator_steps; ++j) {
        const auto id = static_cast<uint32_t>(S[j % std::ssize(S)]);
        const Batch z = noise(id, M, static_cast<uint32_t>(j));
        const std::vector<float> e =
            input_gradient(*server_D_, generate(*server_G_, z), kServerRandomId, static_cast<uint32_t>(j));
        step(*server_G_, gradient(*server_G_, z, e), 1.0 / static_cast<double>(M));
      }
    };
    if (!serial) update_generator();
    std::vector<std::vector<float>> average(N_, std::vector<float>(N_, 0.f));
    for (auto& row : average)
      for (int64_t k : S) row[k] = static_cast<float>(1.0 / static_cast<double>(S.size()));
    mix(D_, average);
    server_D_->set_replica(0, D_[0]->replica_weights(0), D_[0]->replica_state(0));
    if (serial) update_generator();
    for (const ModelPtr& G : G_) G->set_replica(0, server_G_->replica_weights(0), server_G_->replica_state(0));
  }
  /// Runs one update of asynchronous MD-GAN with equally fast workers, whose feedback arrives in round-robin order. A
  /// worker trains and computes its feedback as soon as it has its batches.
  void async_iteration() {
    World& world = context_.world();
    world.next_iteration();
    const int64_t i = world.iteration(), n = (i - 1) % N_, version = i <= N_ ? 0 : i - N_, turn = (i - 1) / N_ + 1;
    BatchedModel& G = *G_[0];
    const auto begin = [&](int64_t to, int64_t worker_turn) {
      const auto id = static_cast<uint32_t>(to);
      const Samples feedback_batch = generate(G, noise(id, b_, 0)), fake = generate(G, noise(id, b_, 1));
      const int64_t now = world.iteration();
      world.rng().set_iteration(worker_turn);
      train_step(to, fake);
      in_flight_[id] = feedback(to, feedback_batch);
      world.rng().set_iteration(now);
    };
    if (i == 1) {
      in_flight_.resize(N_);
      world.rng().set_iteration(0);
      for (int64_t to = 0; to < N_; ++to) begin(to, 1);
    }
    world.rng().set_iteration(version);
    const std::vector<float> change = gradient(G, noise(static_cast<uint32_t>(n), b_, 0), in_flight_[n]);
    const double rate = gan_.generator_options.optimizer.learning_rate;
    G.optimizer().set_learning_rates({static_cast<float>(rate / (1.0 + static_cast<double>(i - 1 - version)))});
    step(G, change, 1.0 / static_cast<double>(b_));
    world.rng().set_iteration(i);
    begin(n, turn + 1);
  }

  const World& world() { return context_.world(); }

  const BatchedModel& G(size_t n) const { return *G_[n]; }
  const BatchedModel& D(size_t n) const { return *D_[n]; }

 private:
  struct Samples {
    std::vector<float> x;
    std::vector<int32_t> y;
  };

  /// Creates one model. The server's models use intra-op parallelism, which rounds differently.
  ModelPtr make_model(std::shared_ptr<const Network> network, ModelOptions options, int64_t id,
                      bool on_server = false) {
    options.replicas = 1;
    options.intra_op = on_server;
    return std::make_unique<BatchedModel>(device_, std::move(network), options, std::vector<int64_t>{id});
  }

  /// Returns the random key of participant `id` in this iteration.
  RandomKey key(uint32_t id, RandomStream stream, uint32_t draw) {
    if (id == kServerRandomId) return context_.rng().server_key(stream, draw);
    RandomKey key = context_.rng().worker_key(stream, draw);
    key.workers += id;
    return key;
  }

  Batch noise(uint32_t id, int64_t count, uint32_t draw) {
    z_ = BatchBuffer(device_, 1, count, {1, 1, gan_.generator.latent}, gan_.conditional());
    const Batch z = z_.view(1);
    device_->run(ops::RandomFill{.replicas = 1,
                                 .count = count * gan_.generator.latent,
                                 .y = z.x.block(),
                                 .key = key(id, RandomStream::kNoise, draw)});
    if (z.y)
      device_->run(ops::RandomLabels{.replicas = 1,
                                     .count = count,
                                     .classes = gan_.generator.classes,
                                     .y = z.y.block(),
                                     .key = key(id, RandomStream::kLabels, draw)});
    return z;
  }

  std::vector<float> host(const Tensor& t) const {
    std::vector<float> values(t.size_per_replica());
    device_->download(values.data(), t.data, values.size() * sizeof(float));
    return values;
  }

  Samples generate(BatchedModel& G, const Batch& z) {
    Samples samples{host(G.forward(z.x, {.labels = z.y})), {}};
    if (z.y) {
      samples.y.resize(z.y.batch);
      device_->download(samples.y.data(), z.y.data, samples.y.size() * sizeof(int32_t));
    }
    return samples;
  }

  void put(const Samples& samples, const Batch& to) {
    device_->upload(to.x.data, samples.x.data(), samples.x.size() * sizeof(float));
    if (to.y) device_->upload(to.y.data, samples.y.data(), samples.y.size() * sizeof(int32_t));
  }

  void loss(ops::GanRole role, const Tensor& logits, const Tensor& gradient, const Labels& labels, float scale) {
    ops::GanLoss op = gan_.objective.pointwise_loss("the reference");
    if (role == ops::GanRole::kGenerator) op.kind = generator_loss_.value_or(op.kind);
    op.role = role;
    op.replicas = 1;
    op.batch = logits.batch;
    op.logits = logits.block();
    op.labels = labels.block();
    op.dlogits = gradient.block();
    op.scale = scale;
    device_->run(op);
  }

  /// Runs DISCLEARNINGSTEP L times on worker n.
  void train_step(int64_t n, const Samples& fake) {
    for (uint32_t l = 0; l < static_cast<uint32_t>(gan_.local_steps); ++l) {
      discriminator_gradient(n, fake, l);
      D_[n]->optimizer().step();
    }
  }

  /// Computes the gradient of step l, without the optimizer step.
  void discriminator_gradient(int64_t n, const Samples& fake, uint32_t l) {
    BatchedModel& D = *D_[n];
    const BatchBuffer buffer(device_, 1, 2 * b_, gan_.sample(), gan_.conditional());
    const Batch both = buffer.view(1), real = both.rows(0, b_), generated = both.rows(b_, b_);
    put(fake, generated);
    const auto L = context_.rng().draws(gan_.local_steps), id = static_cast<uint32_t>(n);
    context_.shards().sample(key(id, RandomStream::kSamples, l), L, real);
    const Tensor logits = D.forward(both.x, {.groups = 2, .labels = both.y, .key = key(id, RandomStream::kDropout, l)});
    const Tensor gradient = D.output_gradient();
    const float scale = 1.f / static_cast<float>(b_);
    loss(ops::GanRole::kReal, logits.rows(0, b_), gradient.rows(0, b_), real.y, scale);
    loss(ops::GanRole::kFake, logits.rows(b_, b_), gradient.rows(b_, b_), generated.y, scale);
    D.backward(Grads::kParams);
    device_->synchronize();
  }

  std::vector<float> host_gradients(BatchedModel& model) const {
    std::vector<float> result(model.network().parameters());
    device_->download(result.data(), model.gradients().data, result.size() * sizeof(float));
    return result;
  }

  /// Returns F_n, per sample and not divided by b.
  std::vector<float> feedback(int64_t n, const Samples& fake) {
    return input_gradient(*D_[n], fake, static_cast<uint32_t>(n), 0);
  }
  std::vector<float> input_gradient(BatchedModel& D, const Samples& fake, uint32_t id, uint32_t turn) {
    const BatchBuffer buffer(device_, 1, std::ssize(fake.x) / gan_.sample().size(), gan_.sample(), gan_.conditional());
    const Batch batch = buffer.view(1);
    put(fake, batch);
    const auto draw = static_cast<uint32_t>(gan_.local_steps) + turn;
    const Tensor logits = D.forward(batch.x, {.labels = batch.y, .key = key(id, RandomStream::kDropout, draw)});
    latest_logits_ = host(logits);
    loss(ops::GanRole::kGenerator, logits, D.output_gradient(), batch.y, 1.f);
    return host(D.backward(Grads::kInput));
  }

  /// Returns the sum over the batch of e_i dx_i/dw. Repeats the forward pass, and restores the running statistics.
  std::vector<float> gradient(BatchedModel& G, const Batch& z, const std::vector<float>& e) {
    const std::vector<float> weights = G.replica_weights(0), state = G.replica_state(0);
    const Tensor x = G.forward(z.x, {.labels = z.y});
    G.set_replica(0, weights, state);
    TensorBuffer dx(device_, 1, x.batch, x.shape);
    dx.set(e);
    G.backward(dx, Grads::kParams);
    std::vector<float> result(weights.size());
    device_->download(result.data(), G.gradients().data, result.size() * sizeof(float));
    return result;
  }

  void step(BatchedModel& G, const std::vector<float>& gradient, double scale) {
    device_->upload(G.gradients().data, gradient.data(), gradient.size() * sizeof(float));
    G.optimizer().step(scale);
  }

  TrainContext context_;
  const GanConfig& gan_;
  std::shared_ptr<Device> device_;
  const int64_t N_, b_;
  std::vector<ModelPtr> G_, D_;
  ModelPtr server_G_, server_D_;
  std::vector<std::vector<float>> in_flight_;  // feedback of asynchronous workers
  std::optional<ops::GanLossKind> generator_loss_;
  std::vector<float> latest_logits_;  // of input_gradient(), including class heads
  bool own_first_ = false;
  BatchBuffer z_;
};

inline void expect_close(const std::vector<float>& found, const std::vector<float>& expected, double tolerance,
                         const std::string& what) {
  ASSERT_FALSE(expected.empty()) << what;
  ASSERT_EQ(found.size(), expected.size()) << what;
  for (size_t i = 0; i < found.size(); ++i) {
    ASSERT_TRUE(std::isfinite(found[i])) << what;
    ASSERT_LE(std::abs(found[i] - expected[i]), tolerance) << what << ", weight " << i;
  }
}

}  // namespace agon::training
