// What a generator learns from the sums of features.
#include <Eigen/Core>

#include "algorithms/privacy/features.h"
#include "tests/support/training.h"

namespace agon::training {
namespace mean_embedding_test {

constexpr Shape kSample{4, 3, 2};

DataSource floats(std::vector<float> values, std::vector<int32_t> labels) {
  const auto storage = std::make_shared<std::vector<float>>(std::move(values));
  return {Dataset({.name = "floats",
                   .count = std::ssize(labels),
                   .channels = kSample.channels,
                   .height = kSample.height,
                   .width = kSample.width,
                   .floats = storage->data(),
                   .labels = std::move(labels),
                   .class_names = {"a", "b", "c"},
                   .storage = storage})};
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

TEST(MeanEmbedding, FourierFeaturesApproximateTheGaussianKernel) {
  const FourierBasis basis({.sample = kSample, .is_fourier = true, .frequencies = 2000, .seed = 1});
  const std::vector<float> values = normal_values(kSample.size(), 0.7);
  const linalg::RowMatrixXf x = linalg::RowMatrixXf::Map(values.data(), 1, kSample.size());
  EXPECT_NEAR(basis.project(x).cwiseProduct(basis.project(0 * x)).sum(),
              std::exp(-x.squaredNorm() / (2 * 0.73 * 0.73 * 24)), 0.04);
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

TEST(MeanEmbedding, EachWorkerSendsOneMessage) {
  Trainer trainer(settings_for({"algorithm.features=fourier", "world.workers=2"}),
                  floats(normal_values(6 * kSample.size(), 0.5), {0, 1, 2, 0, 1, 2}));
  EXPECT_EQ(trainer.fit().comm_stats.to_json(),
            (nlohmann::json{{"statistics", {{"messages", 2}, {"bytes", 2 * 3 * 2001 * sizeof(float)}}}}));
}

}  // namespace mean_embedding_test
}  // namespace agon::training
