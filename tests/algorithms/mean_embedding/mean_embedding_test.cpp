// The one message of dp-merf and dp-gan: its sensitivity, its noise, and what the server learns from it.
#include "algorithms/mean_embedding/mean_embedding.h"

#include <Eigen/Dense>
#include <filesystem>

#include "algorithms/checkpoint/checkpoint_files.h"
#include "tests/support/refused.h"
#include "tests/support/training.h"

namespace agon::training {
namespace mean_embedding_test {

constexpr Shape kSample{4, 3, 2};

DataSource floats(std::vector<float> values, std::vector<int32_t> labels, std::vector<int32_t> groups = {}) {
  const auto storage = std::make_shared<std::vector<float>>(std::move(values));
  return {Dataset({.name = "floats",
                   .count = std::ssize(labels),
                   .channels = kSample.channels,
                   .height = kSample.height,
                   .width = kSample.width,
                   .floats = storage->data(),
                   .labels = std::move(labels),
                   .class_names = {"a", "b", "c"},
                   .storage = storage,
                   .annotations = {.groups = std::move(groups)}})};
}

Settings settings_for(const std::vector<std::string>& overrides) {
  return settings_of(R"(
    run       = {iterations = 3, evaluate_every = 0, sample_every = 0, threads = 1}
    world     = {workers = 1}
    algorithm = {name = "dp-merf", batch_size = 6}
    gan       = {latent_dim = 2}
    generator.layers = ["linear 24", {layer = "reshape", height = 4, width = 3, channels = 2}]
    discriminator.layers = ["flatten", "linear heads", "projection"])",
                     overrides);
}

std::vector<float> normal_values(int64_t count, double stddev) {
  HostRandom random(1, RandomStream::kSynthetic);
  std::vector<float> values(count);
  for (float& value : values) value = static_cast<float>(stddev * random.normal());
  return values;
}

Eigen::VectorXd class_sums(const Settings& settings, const DataSource& data, bool with_features = true) {
  TrainContext context(settings, data);
  MeanEmbedding embedding(context, with_features);
  std::vector<double> sums = embedding.exact_sums(0, embedding.layout());
  return Eigen::Map<Eigen::VectorXd>(sums.data(), std::ssize(sums));
}

TEST(MeanEmbedding, OneSampleChangesTheMessageByAtMostOne) {
  std::vector<int32_t> labels;
  for (int32_t i = 0; i < 70; ++i) labels.push_back(i % 3);
  for (const std::string features : {"fourier", "quadratic", "none"})
    for (const double scale : {0.0, 1e-30, 1.0, 1e4, 1e37}) {
      SCOPED_TRACE(fmt::format("{} at scale {}", features, scale));
      const Settings settings = settings_for(
          {"algorithm.frequencies=9", "algorithm.features=" + (features == "none" ? std::string("auto") : features)});
      const std::vector<float> values = normal_values(70 * kSample.size(), scale);
      // Without the first sample, all others move to another position.
      const double change =
          (class_sums(settings, floats(values, labels), features != "none") -
           class_sums(settings,
                      floats({values.begin() + kSample.size(), values.end()}, {labels.begin() + 1, labels.end()}),
                      features != "none"))
              .norm();
      EXPECT_LE(change, 1);
      if (scale <= 1e4) {
        EXPECT_GT(change, 0.999) << "a smaller sensitivity would waste signal";
      }
    }
}

TEST(MeanEmbedding, OneGroupChangesTheMessageByAtMostOne) {
  // The last group has 30 equal samples, in one class or in all.
  std::vector<float> values = normal_values(10 * kSample.size(), 0.5);
  const DataSource without = floats(values, std::vector(10, 0), {0, 0, 1, 1, 1, 2, 3, 3, 3, 3});
  values.resize(40 * kSample.size(), 0.7f);
  std::vector<int32_t> groups = without.train.annotations().groups;
  groups.resize(40, 4);
  for (const int32_t classes : {1, 3})
    for (const std::string unit : {"auto", "image"}) {
      std::vector<int32_t> labels(10);
      for (int32_t i = 0; i < 30; ++i) labels.push_back(i % classes);
      const Settings settings =
          settings_for({"privacy.noise_multiplier=300", "privacy.delta=1e-5", "privacy.unit=" + unit});
      const double change =
          (class_sums(settings, floats(values, labels, groups)) - class_sums(settings, without)).norm();
      EXPECT_TRUE(unit == "auto" ? change > 0.7 && change <= 1 : change > 10) << unit << ": " << change;
    }
}

TEST(MeanEmbedding, FourierFeaturesApproximateTheGaussianKernel) {
  const std::unique_ptr<FeatureMap> map = fourier_features({.sample = kSample, .frequencies = 2000, .seed = 1});
  const std::vector<float> x = normal_values(kSample.size(), 0.7), origin(kSample.size());
  Eigen::VectorXd a(map->size()), b(map->size());
  map->embed(x, {}, {a.data(), a.data() + a.size()});
  map->embed(origin, {}, {b.data(), b.data() + b.size()});
  const double distance = Eigen::Map<const Eigen::VectorXf>(x.data(), kSample.size()).squaredNorm();
  EXPECT_NEAR(a.dot(b), std::exp(-distance / (2 * 0.73 * 0.73 * 24)), 0.04);
}

// Each class lies on its own line through its own mean.
TEST(MeanEmbedding, QuadraticFeaturesTeachTheMeanAndCovarianceOfEachClass) {
  const std::vector<float> offsets = normal_values(900, 0.1);
  std::vector<float> values;
  std::vector<int32_t> labels;
  for (int32_t i = 0; i < 900; ++i) {
    labels.push_back(i % 3);
    for (int64_t j = 0; j < kSample.size(); ++j)
      values.push_back(0.3f * static_cast<float>(i % 3 - 1) + (j == i % 3 ? offsets[i] : 0));
  }
  Trainer trainer(
      settings_for({"run.iterations=600", "algorithm.batch_size=30", "algorithm.frequencies=24", "world.workers=3",
                    "data.partition=one-class", "generator.learning_rate=0.01", "generator.schedule=linear",
                    R"(generator.layers=[{layer = "concatenate_class", classes = 3}, "linear 64", "relu",
                                   "linear 24", {layer = "reshape", height = 4, width = 3, channels = 2}, "tanh"])"}),
      floats(values, labels));
  trainer.fit();
  Generator generator = trainer.generator();
  for (int32_t y = 0; y < 3; ++y) {
    const Tensor x = generator.sample(std::vector(500, y), 1, RandomStream::kSampling, 0);
    const std::vector<float> host = to_host(generator.device(), x);
    const Eigen::Map<const Eigen::MatrixXf> samples(host.data(), kSample.size(), 500);
    const Eigen::VectorXf mean = samples.rowwise().mean();
    Eigen::VectorXf stddev = (samples.colwise() - mean).rowwise().norm() / std::sqrt(500.f);
    EXPECT_LT((mean.array() - 0.3f * static_cast<float>(y - 1)).abs().maxCoeff(), 0.03) << y;
    EXPECT_NEAR(std::exchange(stddev[y * kSample.channels], 0), 0.1, 0.03) << y;  // the data are channels first
    EXPECT_LT(stddev.maxCoeff(), 0.03) << y;
  }
}

const std::vector<std::string> kPrivate = {"privacy.noise_multiplier=3", "privacy.delta=1e-5"};

DataSource small_data() { return floats(normal_values(6 * kSample.size(), 0.5), {0, 1, 2, 0, 1, 2}); }

Eigen::VectorXd received_sums(Trainer& trainer) {
  std::vector<double> sums = trainer.context().state().values()["mean embedding"]["sums"];
  sums.erase(sums.begin(), sums.begin() + 3);  // The counts have a small share of the budget, and so more noise.
  return Eigen::Map<Eigen::VectorXd>(sums.data(), std::ssize(sums));
}

TEST(MeanEmbedding, EachWorkerAddsItsOwnNoiseAndSendsOneMessage) {
  const std::vector<std::string> keys = {"algorithm.features=fourier", "world.workers=2"};
  Trainer exact(settings_for(keys), small_data());
  exact.fit();
  Trainer noisy(settings_for({keys[0], keys[1], kPrivate[0], kPrivate[1]}), small_data());
  const Summary summary = noisy.fit();
  const Eigen::VectorXd noise = received_sums(noisy) - received_sums(exact);
  EXPECT_NEAR(noise.norm() / std::sqrt(static_cast<double>(noise.size())), 3 * std::sqrt(2), 0.4);
  EXPECT_EQ(summary.comm_stats.to_json(),
            (nlohmann::json{{"statistics", {{"messages", 2}, {"bytes", 2 * 3 * 2001 * sizeof(float)}}}}));
  EXPECT_NEAR(summary.privacy->epsilon, 1.27109, 1e-3);  // dp-accounting
}

TEST(MeanEmbedding, ARestartSendsTheSameMessageAtNoCost) {
  const ScratchFolder folder;
  struct Counter : BudgetGuard {
    void spend(int64_t, const GaussianMechanism&) override { ++releases; }
    int releases = 0;
  };
  const auto counter = std::make_shared<Counter>();
  const auto run = [&](const DataSource& data) {
    Site site = make_site("site", {data.train});
    site.budget = counter;
    Trainer trainer(settings_for(kPrivate), sites_data_source({site}, nullptr));
    trainer.set_checkpoint_folder(folder.path());
    const Summary summary = trainer.fit();
    for (const std::string& path : list_checkpoints(folder.path())) std::filesystem::remove(path);  // as after a kill
    return std::pair{summary.weights_hash, summary.privacy->epsilon};
  };
  EXPECT_EQ(run(small_data()), run(small_data()));
  EXPECT_EQ(counter->releases, 1);
  expect_refused({{"other data",
                   [&] {
                     run(floats(normal_values(3 * kSample.size(), 1), {0, 1, 2}));
                   },
                   "was released with other settings or data", ErrorCode::kUsage}});
}

TEST(MeanEmbedding, DpGanSendsEachWorkerFakesOfItsOwnClasses) {
  std::vector<int32_t> labels;
  for (int32_t i = 0; i < 600; ++i) labels.push_back(i % 3);
  Trainer trainer(settings_for({"algorithm.name=dp-gan", "algorithm.warm_start=0", "world.workers=3",
                                "data.partition=one-class", "privacy.embedding_noise_multiplier=0.01", kPrivate[0],
                                kPrivate[1], "algorithm.shared_discriminator=false", "discriminator.optimizer=sgd",
                                "privacy.max_grad_norm=1e-12", "run.iterations=1"}),
                  floats(normal_values(600 * kSample.size(), 0.5), labels));
  // The clipping norm leaves only the fakes' gradients, which change the biases of their classes' heads.
  const BatchedModel& D = *trainer.context().state().models().at("discriminators");
  const std::vector<float> before = D.replica_weights(0);
  trainer.fit();
  for (int64_t worker = 0; worker < 3; ++worker) {
    const std::vector<float> after = D.replica_weights(worker);
    for (int64_t y = 0; y < 3; ++y) {
      const size_t bias = after.size() - 3 + y;
      EXPECT_EQ(std::abs(after[bias] - before[bias]) > 1e-9, y == worker) << "worker " << worker << ", class " << y;
    }
  }
}

}  // namespace mean_embedding_test
}  // namespace agon::training
