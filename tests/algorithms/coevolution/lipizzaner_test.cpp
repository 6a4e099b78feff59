// Lipizzaner: the batched grid must match a sequential reference in which each cell has its own models and real copies
// of its neighbors'. Also tests the evolution and ranking of mixtures.
#include "algorithms/coevolution/mixtures.h"
#include "algorithms/core/context.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/metrics/mixture_sampling.h"
#include "engine/distributed/batch.h"
#include "tests/support/training.h"

namespace agon {
namespace lipizzaner_test {

using namespace training;

/// Holds one participant's model, with its optimizer state.
using Model = std::unique_ptr<BatchedModel>;

class SequentialLipizzaner {
 public:
  SequentialLipizzaner(const Settings& settings, const DataSource& data)
      : settings_(settings),
        context_(settings, data),
        gan_(context_.gan()),
        device_(context_.device()),
        torus_(gan_.workers),
        b_(gan_.batch),
        F_(settings.integer("algorithm.fitness_batches")),
        tick_(device_, 1),
        cell_id_(device_, 1) {
    for (int64_t c = 0; c < gan_.workers; ++c) {
      G_.push_back(model(gan_.generator.network, gan_.generator_options, c));
      D_.push_back(model(gan_.discriminator, gan_.discriminator_options, c));
    }
  }

  void iterate() {
    context_.world().next_iteration();
    std::vector<Model> next_G, next_D;
    for (int64_t c = 0; c < gan_.workers; ++c) epoch(c, next_G, next_D);
    G_ = std::move(next_G), D_ = std::move(next_D);
  }

  const BatchedModel& G(int64_t cell) const { return *G_[cell]; }
  const BatchedModel& D(int64_t cell) const { return *D_[cell]; }

 private:
  void epoch(int64_t cell, std::vector<Model>& next_G, std::vector<Model>& next_D) {
    cell_ = cell;
    const auto number = static_cast<uint32_t>(cell);
    cell_id_.set(std::span<const uint32_t>(&number, 1));
    now_ = static_cast<uint64_t>(context_.world().iteration()) << 24;
    std::vector<int64_t> alive;
    for (int64_t c = 0; c < gan_.workers; ++c) alive.push_back(c);
    std::vector<Model> Gs, Ds;
    for (int64_t member : torus_.neighborhood(cell, alive)) {
      Gs.push_back(copy_of(*G_[member]));
      Ds.push_back(copy_of(*D_[member]));
    }
    const size_t s = Gs.size();
    const int64_t loss_kind = settings_.flag("algorithm.mustangs") ? random(3).randint(3) : -1;

    // All-pairs fitness, computed on copies because forward passes update the batch norm statistics.
    std::vector<double> fit_G(s, 0), fit_D(s, 0);
    std::vector<std::vector<double>> fakes(s, std::vector<double>(s));
    for (size_t j = 0; j < s; ++j) {
      const Model discriminator = copy_of(*Ds[j]);
      fit_D[j] = on_real(*discriminator);
      for (size_t i = 0; i < s; ++i) {
        const Model generator = copy_of(*Gs[i]);
        const auto [g, d] = fake_losses(*generator, *discriminator);
        fit_G[i] += g, fakes[j][i] = d;
      }
    }
    for (size_t i = 0; i < s; ++i) fit_G[i] /= static_cast<double>(F_ * static_cast<int64_t>(s));
    for (size_t j = 0; j < s; ++j) {
      double sum = 0;
      for (double d : fakes[j]) sum += d;
      fit_D[j] = sum / static_cast<double>(F_ * static_cast<int64_t>(s)) + fit_D[j] / static_cast<double>(F_);
    }

    // Selection.
    HostRandom for_G = random(0), for_D = random(1);
    const auto size = settings_.integer("algorithm.tournament");
    const auto pick_G = static_cast<size_t>(tournament(fit_G, size, for_G));
    const auto pick_D = static_cast<size_t>(tournament(fit_D, size, for_D));
    Model u = copy_of(*Gs[pick_G]), v = copy_of(*Ds[pick_D]);

    // Training.
    const int64_t batches = epoch_iterations(context_.gan().mean_shard_size(), 1, b_),
                  skip = settings_.integer("algorithm.skip_discriminator");
    HostRandom rates_G = random(4), rates_D = random(5);
    double rate_G = u->optimizer().learning_rates()[0], rate_D = v->optimizer().learning_rates()[0];
    for (int64_t t = 0; t < batches; ++t) {
      rate_G = mutated(rate_G, gan_.generator_options, rates_G);
      {
        u->optimizer().set_learning_rates({static_cast<float>(rate_G)});
        const Model opponent = copy_of(*v);
        const Samples fake = generate(*u);
        const Tensor logits = discriminate(*opponent, fake.x, 1);
        ops::GanLoss op = loss(ops::GanRole::kGenerator, logits, fake.y, opponent->output_gradient());
        const ops::GanLossKind kinds[] = {ops::GanLossKind::kMinimax, ops::GanLossKind::kSquaredProbability,
                                          ops::GanLossKind::kNonSaturating};
        if (loss_kind >= 0) op.kind = kinds[loss_kind];
        device_->run(op);
        u->backward(opponent->backward(Grads::kInput), Grads::kParams);
        u->optimizer().step(1.0 / static_cast<double>(b_));
        advance_tick();
      }
      if (t % (skip + 1) != 0) continue;
      rate_D = mutated(rate_D, gan_.discriminator_options, rates_D);
      v->optimizer().set_learning_rates({static_cast<float>(rate_D)});
      const Model opponent = copy_of(*u);
      BatchBuffer both(device_, 1, 2 * b_, gan_.sample(), gan_.conditional());
      const Batch batch = both.view(1), real = batch.rows(0, b_), generated = batch.rows(b_, b_);
      const Samples fake = generate(*opponent);
      std::vector<float> x(fake.x.size_per_replica());
      device_->download(x.data(), fake.x.data, x.size() * sizeof(float));
      device_->upload(generated.x.data, x.data(), x.size() * sizeof(float));
      if (generated.y) {
        const std::vector<int32_t> y = labels_.host();
        device_->upload(generated.y.data, y.data(), y.size() * sizeof(int32_t));
      }
      RandomKey data = context_.rng().worker_key(RandomStream::kSamples, static_cast<uint32_t>(t));
      data.workers += cell_;
      context_.shards().sample(data, static_cast<uint32_t>(batches), real);
      const Tensor logits = discriminate(*v, batch.x, 2), dlogits = v->output_gradient();
      for (const auto& [role, first, y] :
           {std::tuple{ops::GanRole::kReal, int64_t{0}, real.y}, std::tuple{ops::GanRole::kFake, b_, generated.y}}) {
        ops::GanLoss op = loss(role, logits.rows(first, b_), y, dlogits.rows(first, b_));
        op.scale = 1.f / static_cast<float>(b_);
        device_->run(op);
      }
      v->backward(Grads::kParams);
      v->optimizer().step();
      advance_tick();
    }

    // Replacement.
    const double real_v = on_real(*v);
    double sum_u = 0, sum_v = 0;
    for (size_t k = 0; k < s; ++k) {
      const Model discriminator = copy_of(*Ds[k]), generator = copy_of(*Gs[k]);
      sum_u += fake_losses(*u, *discriminator).first;
      sum_v += fake_losses(*generator, *v).second;
    }
    const double passes = static_cast<double>(F_ * static_cast<int64_t>(s));
    const bool takes_u = s == 1 || sum_u / passes < fit_G[0];
    const bool takes_v = s == 1 || sum_v / passes + real_v / static_cast<double>(F_) < fit_D[0];
    replaced_ += (takes_u ? 1 : 0) + (takes_v ? 1 : 0), kept_ += (takes_u ? 0 : 1) + (takes_v ? 0 : 1);
    losses_[cell] = {takes_u ? sum_u / passes : fit_G[0],
                     takes_v ? sum_v / passes + real_v / static_cast<double>(F_) : fit_D[0]};
    next_G.push_back(takes_u ? std::move(u) : copy_of(*G_[cell]));
    next_D.push_back(takes_v ? std::move(v) : copy_of(*D_[cell]));
  }

  struct Samples {
    Tensor x;
    Labels y;
  };

  Model model(std::shared_ptr<const Network> network, ModelOptions options, int64_t id) {
    options.replicas = 1;
    return std::make_unique<BatchedModel>(device_, std::move(network), options, std::vector<int64_t>{id});
  }
  Model copy_of(const BatchedModel& from) {
    const bool generator = from.shared_network() == gan_.generator.network;
    Model to = model(from.shared_network(), generator ? gan_.generator_options : gan_.discriminator_options, 0);
    const auto source = from.arenas(), target = to->arenas();
    for (size_t a = 0; a < source.size(); ++a) {
      std::vector<float> values(source[a].count);
      device_->download(values.data(), source[a].rows.data, values.size() * sizeof(float));
      device_->upload(target[a].rows.data, values.data(), values.size() * sizeof(float));
    }
    to->optimizer().set_step_counts(from.optimizer().step_counts());
    to->optimizer().set_learning_rates(from.optimizer().learning_rates());
    return to;
  }

  HostRandom random(uint32_t draw) const {
    return HostRandom(gan_.seed, RandomStream::kAlgorithm, static_cast<uint32_t>(cell_), now_, draw);
  }
  double mutated(double rate, const ModelOptions& options, HostRandom& random) const {
    return mutated_rate(rate, options.optimizer.learning_rate, settings_.number("algorithm.rate_mutation"),
                        settings_.number("algorithm.rate_probability"), random);
  }
  void advance_tick() { ++now_; }
  RandomKey key(RandomStream stream, uint32_t draw) {
    tick_.set(std::span<const uint64_t>(&now_, 1));
    return {gan_.seed, static_cast<uint32_t>(stream), draw, cell_id_.data(), tick_.data()};
  }

  Samples generate(BatchedModel& G) {
    z_ = TensorBuffer(device_, 1, b_, {1, 1, gan_.generator.latent});
    labels_ = LabelBuffer(device_, 1, b_);
    device_->run(ops::RandomFill{.replicas = 1,
                                 .count = b_ * gan_.generator.latent,
                                 .y = z_.view().block(),
                                 .key = key(RandomStream::kNoise, 0)});
    const Labels y = gan_.conditional() ? labels_.view() : Labels{};
    if (y)
      device_->run(ops::RandomLabels{.replicas = 1,
                                     .count = b_,
                                     .classes = gan_.generator.classes,
                                     .y = y.block(),
                                     .key = key(RandomStream::kLabels, 0)});
    return {G.forward(z_, {.labels = y, .key = key(RandomStream::kDropout, 0)}), y};
  }
  Tensor discriminate(BatchedModel& D, const Tensor& x, int64_t groups) {
    return D.forward(x, {.groups = groups, .key = key(RandomStream::kDropout, 1)});
  }
  ops::GanLoss loss(ops::GanRole role, const Tensor& logits, const Labels& labels, const Tensor& dlogits) {
    ops::GanLoss op = gan_.objective.pointwise_loss("the reference");
    op.role = role;
    op.replicas = 1;
    op.batch = logits.batch;
    op.logits = logits.block();
    op.labels = labels.block();
    op.dlogits = dlogits.block();
    return op;
  }
  /// Returns the generator's and the discriminator's loss, each summed over F batches on the device.
  std::pair<double, double> fake_losses(BatchedModel& G, BatchedModel& D) {
    Buffer<float> g(device_, 1), d(device_, 1);
    for (int64_t f = 0; f < F_; ++f, advance_tick()) {
      const Samples fake = generate(G);
      const Tensor logits = discriminate(D, fake.x, 1);
      TensorBuffer unused(device_, 1, b_, gan_.discriminator->output());
      for (auto* sum : {&g, &d}) {
        ops::GanLoss op =
            loss(sum == &g ? ops::GanRole::kGenerator : ops::GanRole::kFake, logits, fake.y, unused.view());
        op.loss = {sum->data(), 1};
        device_->run(op);
      }
      device_->synchronize();
    }
    return {g.host()[0], d.host()[0]};
  }
  double on_real(BatchedModel& D) {
    Buffer<float> sum(device_, 1);
    for (int64_t f = 0; f < F_; ++f, advance_tick()) {
      BatchBuffer buffer(device_, 1, b_, gan_.sample(), gan_.conditional());
      const Batch real = buffer.view(1);
      RandomKey data = context_.rng().worker_key(RandomStream::kAlgorithm, static_cast<uint32_t>(f));
      data.workers += cell_;
      context_.shards().sample(data, static_cast<uint32_t>(F_), real);
      TensorBuffer unused(device_, 1, b_, gan_.discriminator->output());
      ops::GanLoss op = loss(ops::GanRole::kReal, discriminate(D, real.x, 1), real.y, unused.view());
      op.loss = {sum.data(), 1};
      device_->run(op);
      device_->synchronize();
    }
    return sum.host()[0];
  }

  const Settings settings_;
  TrainContext context_;
  const GanConfig& gan_;
  std::shared_ptr<Device> device_;
  const Torus torus_;
  const int64_t b_, F_;
  std::vector<Model> G_, D_;
  Buffer<uint64_t> tick_;
  Buffer<uint32_t> cell_id_;
  TensorBuffer z_;
  LabelBuffer labels_;
  int64_t cell_ = 0;
  uint64_t now_ = 0;

 public:
  int64_t replaced_ = 0, kept_ = 0;
  std::map<int64_t, std::pair<double, double>> losses_;  // of each cell's G and D after the last epoch
};

const std::vector<std::string> kGrid = {"algorithm.name=lipizzaner", "data.partition=iid", "run.iterations=3",
                                        "algorithm.fitness_batches=2", "gan.shared_init=false"};

Settings grid(const std::string& base, std::vector<std::string> overrides) {
  overrides.insert(overrides.begin(), kGrid.begin(), kGrid.end());
  return settings_of(base, overrides);
}

TEST(Lipizzaner, EqualsCellsThatActOneByOne) {
  struct Row {
    std::string name;
    const std::string& base;
    std::vector<std::string> overrides;
  };
  int64_t replaced = 0, kept = 0;
  for (const Row& row :
       std::vector<Row>{{"3 x 3", kRing, {"world.workers=9", "algorithm.rate_mutation=0.3"}},
                        {"1 x 1", kRing, {"world.workers=1"}},
                        {"2 x 2, Mustangs", kRing, {"world.workers=4", "algorithm.mustangs=true"}},
                        {"1 x 3, all in a tournament", kRing, {"world.workers=3", "algorithm.tournament=3"}},
                        {"2 x 3, D each batch", kRing, {"world.workers=6", "algorithm.skip_discriminator=0"}},
                        {"diverging learning rate", kRing, {"world.workers=4", "generator.learning_rate=0.5"}},
                        {"labels, batch norm and dropout", kStrokes, {"world.workers=4", "gan.loss=least-squares"}}}) {
    SCOPED_TRACE(row.name);
    const Settings s = grid(row.base, row.overrides);
    Trainer trainer(s, data_of(s));
    trainer.fit();
    SequentialLipizzaner reference(s, data_of(s));
    for (int i = 0; i < 3; ++i) reference.iterate();
    const auto models = trainer.context().state().models();
    const auto logged = trainer.algorithm().cell_metrics();
    for (int64_t c = 0; c < s.integer("world.workers"); ++c) {
      const auto at = static_cast<size_t>(c);
      EXPECT_EQ(models.at("generators")->replica_weights(c), reference.G(c).replica_weights(0)) << "u of " << c;
      EXPECT_EQ(models.at("discriminators")->replica_weights(c), reference.D(c).replica_weights(0)) << "v of " << c;
      EXPECT_EQ(models.at("generators")->replica_state(c), reference.G(c).replica_state(0));
      EXPECT_EQ(models.at("generators")->optimizer().learning_rates()[at],
                reference.G(c).optimizer().learning_rates()[0]);
      EXPECT_EQ(models.at("discriminators")->optimizer().learning_rates()[at],
                reference.D(c).optimizer().learning_rates()[0]);
      EXPECT_EQ(models.at("discriminators")->optimizer().step_counts()[at],
                reference.D(c).optimizer().step_counts()[0]);
      EXPECT_EQ(logged.at(at).loss_generator, reference.losses_[c].first);
      EXPECT_EQ(logged.at(at).loss_discriminator, reference.losses_[c].second);
      EXPECT_EQ(logged.at(at).learning_rate_generator, reference.G(c).optimizer().learning_rates()[0]);
      EXPECT_EQ(logged.at(at).learning_rate_discriminator, reference.D(c).optimizer().learning_rates()[0]);
    }
    replaced += reference.replaced_, kept += reference.kept_;
  }
  EXPECT_GT(replaced, 0) << "the cases must cover both replacing and keeping a member";
  EXPECT_GT(kept, 0);
}

TEST(Lipizzaner, MixturesChangeOnlyOnImprovement) {
  // With identical generators, all mixtures produce the same samples, so no child is strictly better.
  const Settings s = grid(kRing, {"world.workers=9", "generator.learning_rate=0", "gan.shared_init=true",
                                  "algorithm.mixture_sigma=0.5", "algorithm.rate_mutation=0"});
  Trainer trainer(s, data_of(s, 45));
  trainer.fit();
  for (const GeneratorMixture& mixture : trainer.algorithm().mixtures())
    for (double w : mixture.weights) EXPECT_DOUBLE_EQ(w, 0.2);
}

TEST(Learning, MixturesComeCloserToTheData) {
  // The generators differ but are frozen, so only the mixture weights can improve.
  const Settings s =
      grid(kRing, {"world.workers=9", "algorithm.mixture_sigma=0.2", "generator.init=torch", "eval.samples=2000"});
  const DataSource data = data_of(s, 2000);
  TrainContext context(s, data);
  const GeneratorSpec& spec = context.gan().generator;
  const agon::Model model = context.add_model("generators", spec.network, context.gan().generator_options,
                                              Place::kWorkers, context.membership().local_workers());
  const BatchedModel& generators = model.batched();
  const LipizzanerOptions options(s, 9);
  Mixtures mixtures(context, options, model);
  Evaluator evaluator(context.device(), s, data);
  mixtures.set_distance(evaluator);
  for (uint64_t epoch = 0; epoch < 60; ++epoch)
    mixtures.evolve(
        epoch, [&](int64_t r) { return HostRandom(3, RandomStream::kAlgorithm, static_cast<uint32_t>(r), epoch); });
  std::vector<Evaluator::Features> samples;
  for (int64_t i = 0; i < generators.replicas(); ++i) {
    Generator generator(context.device(), {spec});
    generator.set({generators.replica_weights(i), generators.replica_state(i)});
    samples.push_back(evaluator.features(generator, /*seed=*/99, 0));
  }
  const auto distance = [&](const GeneratorMixture& mixture) {
    Evaluator::Features rows{samples[0].count, samples[0].width, {}};
    const auto from = sampled_members(mixture, rows.count, HostRandom(99, RandomStream::kEvaluation));
    for (size_t i = 0; i < from.size(); ++i) {
      const auto& values = samples[mixture.members[from[i]]].values;
      rows.values.insert(rows.values.end(), values.begin() + static_cast<std::ptrdiff_t>(i) * rows.width,
                         values.begin() + static_cast<std::ptrdiff_t>(i + 1) * rows.width);
    }
    return evaluator.train_distance(rows);
  };
  for (const GeneratorMixture& mixture : mixtures.all()) {
    GeneratorMixture uniform = mixture;
    uniform.weights.assign(mixture.weights.size(), 0.2);
    EXPECT_LT(distance(mixture), distance(uniform)) << "cell " << mixture.holder;
  }
}

/// Returns points [count, 2] sampled from a generator or a mixture.
std::vector<float> points_of(Generator generator, int64_t count) {
  const Tensor x = generator.sample(std::vector<int32_t>(count), 5, RandomStream::kSampling, 0);
  std::vector<float> points(x.size_per_replica());
  generator.device().download(points.data(), x.data, points.size() * sizeof(float));
  return points;
}

TEST(Lipizzaner, OutputsTheTopRankedMixture) {
  const Settings s = grid(kRing, {"world.workers=6", "run.evaluate_every=3", "gan.shared_init=false"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  const int64_t first = summary.scores->ranking.front().holder;
  const std::vector<GeneratorMixture> mixtures = trainer.algorithm().mixtures();
  const GeneratorMixture& best =
      *std::find_if(mixtures.begin(), mixtures.end(), [&](const GeneratorMixture& m) { return m.holder == first; });

  // Each sample comes from one member, and members are drawn in proportion to their weights.
  constexpr int64_t kCount = 4000;
  const std::vector<float> mixed = points_of(trainer.generator(), kCount);
  std::vector<int64_t> given(best.members.size());
  for (size_t m = 0; m < given.size(); ++m) {
    Generator member(trainer.context().device(), {trainer.context().gan().generator});
    member.set(trainer.algorithm().generator_weights(best.members[m]));
    const std::vector<float> own = points_of(std::move(member), kCount);
    for (size_t i = 0; i < own.size(); i += 2) given[m] += own[i] == mixed[i] && own[i + 1] == mixed[i + 1];
  }
  EXPECT_EQ(std::accumulate(given.begin(), given.end(), int64_t{0}), kCount);
  for (size_t m = 0; m < given.size(); ++m)
    EXPECT_NEAR(static_cast<double>(given[m]) / kCount, best.weights[m], 0.03) << "member " << m;

  // The saved file contains all members.
  const ScratchFolder folder;
  const std::string path = folder.path() + "/generator.safetensors";
  trainer.generator().save(path);
  EXPECT_EQ(points_of(Generator::open(trainer.context().device(), path), kCount), mixed);
  EXPECT_EQ(Generator::open(trainer.context().device(), path).members(), std::ssize(best.members));
}

TEST(Lipizzaner, RanksTheMixturesOfAllCells) {
  const Settings s = grid(kRing, {"world.workers=6", "run.evaluate_every=3"});
  const Summary summary = train(s);
  ASSERT_EQ(summary.scores->ranking.size(), 6u);
  std::vector<bool> seen(6);
  for (size_t i = 0; i < 6; ++i) {
    const Scores::Ranked& at = summary.scores->ranking[i];
    seen[at.holder] = true;
    if (i == 0) continue;
    const Scores::Ranked& before = summary.scores->ranking[i - 1];
    EXPECT_GE(std::pair(*before.modes, *before.high_quality), std::pair(*at.modes, *at.high_quality));
  }
  for (bool cell : seen) EXPECT_TRUE(cell);
  EXPECT_EQ(summary.scores->to_json()["ranking"].size(), 6u);
}

TEST(Lipizzaner, RejectsInvalidSettings) {
  const auto start_grid = [](std::vector<std::string> overrides) {
    overrides.insert(overrides.begin(), kGrid.begin(), kGrid.end());
    return start(kRing, overrides);
  };
  expect_refused({{"reference_impl, not square", start_grid({"world.workers=6", "algorithm.reference_impl=true"}),
                   "2 rows and 3 columns", ErrorCode::kUsage},
                  {"reference_impl, with a partition", start_grid({"world.workers=4", "algorithm.reference_impl=true"}),
                   "no data partition", ErrorCode::kUsage},
                  {"tournament", start_grid({"algorithm.tournament=0"}), "algorithm.tournament", ErrorCode::kUsage}});
}

}  // namespace lipizzaner_test
}  // namespace agon
