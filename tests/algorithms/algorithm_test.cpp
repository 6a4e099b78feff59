// MD-GAN, FL-GAN and local training: the batched implementation must match the sequential reference.
#include "tests/algorithms/sequential_reference.h"

namespace agon {
namespace algorithm_test {

using namespace training;

struct Row {
  std::string name;
  const std::string& base;
  std::vector<std::string> overrides;
  int64_t k = 1;
  int64_t every = 0;  ///< iterations between swaps or averages
  /// 0 means bitwise identical. With k > 1, the server's GEMM sums all batches at once and the reference batch by
  /// batch.
  double tolerance = 0;
};

TEST(MdGan, EqualsAlgorithmOneStepByStep) {
  const Row rows[] = {
      {"ring, k = 1", kRing, {"algorithm.swap_epochs=0.25"}, 1, 2},
      {"ring, always swapping", kRing, {"algorithm.swap_epochs=every-iteration"}, 1, 1},
      {"ring, L = 3", kRing, {"algorithm.local_steps=3", "gan.loss=minimax", "algorithm.swap_epochs=0.5"}, 1, 4},
      {"ring, L = 2, independent initialization",
       kRing,
       {"algorithm.local_steps=2", "gan.shared_init=false", "algorithm.swap_epochs=0"}},
      {"strokes, k = 1", kStrokes, {"algorithm.swap_epochs=0.13"}, 1, 2},
      {"ring, k = 3",
       kRing,
       {"algorithm.kappa=3", "generator.optimizer=sgd", "algorithm.swap_epochs=0.25"},
       3,
       2,
       1e-5},
      {"ring, k = N", kRing, {"algorithm.kappa=5", "generator.optimizer=sgd", "algorithm.swap_epochs=0.5"}, 5, 4, 1e-5},
  };
  for (const Row& row : rows) {
    SCOPED_TRACE(row.name);
    std::vector<std::string> overrides = row.overrides;
    overrides.push_back("run.iterations=6");
    const Settings s = settings_of(row.base, overrides);
    Trainer trainer(s, data_of(s));
    trainer.fit();
    SequentialReference reference(s, data_of(s));
    for (int i = 0; i < 6; ++i) reference.md_gan_iteration(row.k, row.every);
    const auto models = trainer.context().state().models();
    expect_close(models.at("generator")->replica_weights(0), reference.G(0).replica_weights(0), row.tolerance, "G");
    for (int64_t n = 0; n < s.integer("world.workers"); ++n)
      expect_close(models.at("discriminators")->replica_weights(n),
                   reference.D(static_cast<size_t>(n)).replica_weights(0), row.tolerance, fmt::format("D_{}", n + 1));
  }
}

TEST(FlGan, MatchesSequentialReference) {
  const Row rows[] = {
      {"no averages", kRing, {"algorithm.round_iterations=100", "gan.shared_init=false"}},
      {"a round of 2", kRing, {"algorithm.round_iterations=2", "algorithm.local_steps=2"}, 1, 2},
      {"an epoch", kRing, {"algorithm.round_epochs=0.5"}, 1, 4},
      {"strokes, a round of 4", kStrokes, {"algorithm.round_iterations=4"}, 1, 4},
  };
  for (const Row& row : rows) {
    SCOPED_TRACE(row.name);
    std::vector<std::string> overrides = row.overrides;
    overrides.insert(overrides.end(), {"run.iterations=6", "algorithm.name=fl-gan"});
    const Settings s = settings_of(row.base, overrides);
    Trainer trainer(s, data_of(s));
    trainer.fit();
    SequentialReference reference(s, data_of(s));
    for (int i = 0; i < 6; ++i) reference.fl_gan_iteration(row.every);
    const auto models = trainer.context().state().models();
    for (int64_t n = 0; n < s.integer("world.workers"); ++n) {
      const auto at = static_cast<size_t>(n);
      expect_close(models.at("generators")->replica_weights(n), reference.G(at).replica_weights(0), 0, "G_n");
      expect_close(models.at("discriminators")->replica_weights(n), reference.D(at).replica_weights(0), 0, "D_n");
    }
  }
}

TEST(FlGan, RecalibratesBatchNormOfTheAverage) {
  // The last layer is batch norm, so samples must have mean 0 and standard deviation 1.
  const Settings s =
      settings_of(kRing, {"algorithm.name=fl-gan", "run.iterations=5", "algorithm.round_iterations=5",
                          "gan.shared_init=false", R"(generator.layers=["linear 16","relu","linear 2","batch_norm"])"});
  Trainer trainer(s, data_of(s));
  trainer.fit();
  Generator generator = trainer.generator();
  constexpr int64_t kCount = 4000;
  const Tensor x = generator.sample(std::vector<int32_t>(kCount, 0), 1, RandomStream::kSampling, 0);
  const std::vector<float> points = to_host<float>(generator.device(), x.data, x.size_per_replica());
  for (size_t axis : {0, 1}) {
    double sum = 0, squares = 0;
    for (size_t i = axis; i < points.size(); i += 2) sum += points[i], squares += points[i] * points[i];
    EXPECT_NEAR(sum / kCount, 0, 0.15);
    EXPECT_NEAR(squares / kCount, 1, 0.2);
  }
}

TEST(Local, IsFlGanWithoutAverages) {
  const Settings local = settings_of(kRing, {"algorithm.name=local"});
  const Settings federated = settings_of(kRing, {"algorithm.name=fl-gan", "algorithm.round_iterations=100"});
  Trainer a(local, data_of(local)), b(federated, data_of(federated));
  a.fit(), b.fit();
  for (const char* model : {"generators", "discriminators"})
    for (int64_t n = 0; n < 5; ++n)
      EXPECT_EQ(a.context().state().models().at(model)->replica_weights(n),
                b.context().state().models().at(model)->replica_weights(n));
  EXPECT_EQ(a.algorithm().num_generators(), 5);
  EXPECT_EQ(b.algorithm().num_generators(), 1) << "only the server's average is evaluated";
}

}  // namespace algorithm_test
}  // namespace agon
