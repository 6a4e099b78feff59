// Class-aware scatter: labels, oversampling, feedback weights, and learning from non-IID data.
#include "algorithms/multi_discriminator/class_aware.h"

#include "tests/support/training.h"

namespace agon {
namespace class_aware_test {

using namespace training;

/// Returns blank points with `counts[y]` samples of class y, with the classes interleaved.
DataSource points_with_counts(std::vector<int64_t> counts) {
  std::vector<int32_t> labels;
  while (std::ranges::max(counts) > 0)
    for (size_t y = 0; y < counts.size(); ++y)
      if (counts[y]-- > 0) labels.push_back(static_cast<int32_t>(y));
  const auto points = std::make_shared<std::vector<float>>(2 * labels.size());
  return {.train = Dataset({.name = "points",
                            .count = std::ssize(labels),
                            .channels = 2,
                            .height = 1,
                            .width = 1,
                            .floats = points->data(),
                            .labels = labels,
                            .storage = points})};
}

/// Runs the label path of class-aware MD-GAN by hand.
struct Scattered {
  Scattered(const std::vector<int64_t>& counts, std::vector<std::string> overrides)
      : context(settings_of(kRing, (overrides.push_back("gan.conditional=yes"), overrides)),
                points_with_counts(counts)),
        scatter(context),
        gan(context) {}

  /// Advances one iteration, and returns the labels of every worker's generated and real batch.
  std::pair<std::vector<float>, std::vector<float>> next() {
    World& world = context.world();
    world.next_iteration();
    const int64_t count = context.membership().size() * gan.batch;
    const Value labels = scatter.sample_labels(gan.workers * gan.batch).narrow(Dim::kBatch, 0, count);
    const Samples X = world.scatter({world.full(count, {}, 0), labels}, {.shifts = {0}}).front();
    return {X.labels.to_host(), gan.next_batch().labels.to_host()};
  }

  TrainContext context;
  ClassAwareScatter scatter;
  Gan gan;
};

TEST(ClassAwareScatter, GeneratedLabelsEqualThoseOfTheRealBatch) {
  for (const char* partition : {"data.partition=iid", "data.partition=dirichlet", "data.partition=quantity"}) {
    Scattered run({120, 40, 7, 33}, {partition, "algorithm.local_steps=2"});
    for (int i = 0; i < 30; ++i) {
      const auto [generated, real] = run.next();
      ASSERT_EQ(generated, real) << partition << ", iteration " << i;
    }
  }
}

TEST(ClassAwareScatter, OversamplesRareClassesAtMostTenfold) {
  constexpr int kEpoch = 710;  // iterations
  Scattered run({400, 100, 25, 1}, {"world.workers=1", "algorithm.batch_size=1"});
  std::vector<int64_t> seen(4);
  for (int i = 1; i < kEpoch; ++i) run.context.world().next_iteration();  // iteration 0 is not drawn
  for (int i = 0; i < kEpoch; ++i) ++seen[run.next().second.front()];
  EXPECT_EQ(run.scatter.feedback_weights(), std::vector<double>{static_cast<double>(kEpoch)});
  EXPECT_EQ(seen, (std::vector<int64_t>{400, 200, 100, 10}));
}

TEST(ClassAwareScatter, SendsOneBatchPerWorker) {
  const auto bytes = [](const char* scatter) {
    return train(settings_of(kStrokes, {scatter})).comm_stats.received(MessageKind::kBatches, 0).bytes;
  };
  EXPECT_EQ(2 * bytes("algorithm.scatter=class-aware"), bytes("algorithm.scatter=round-robin"));
}

TEST(ClassAwareScatter, IsIndependentOfPlacement_processes) {
  for (const ConformanceCheck& check : conformance_checks())
    if (check.name != "learning") {
      EXPECT_EQ(check.check({"algorithm.scatter=class-aware", "data.partition=quantity", "gan.conditional=yes",
                             "run.device=cpu"}),
                "")
          << check.name;
    }
}

// Each worker holds one of the ring's eight modes.
TEST(Learning, ClassAwareScatterCoversOneClassPerWorker) {
  const auto scores = [](const char* scatter) {
    const Settings settings =
        settings_of(kRing, {scatter, "gan.conditional=yes", "world.workers=8", "data.partition=one-class",
                            "algorithm.swap_epochs=0", "run.iterations=1500", "run.evaluate_every=1500",
                            "algorithm.batch_size=16", "generator.schedule=linear",
                            R"(generator.layers=["concatenate_class 8", "linear 32", "relu", "linear 2"])",
                            R"(discriminator.layers=["linear 32", "leaky_relu 0.2", "linear heads", "projection"])",
                            "discriminator.learning_rate=5e-3"});
    return *Trainer(settings, data_of(settings, 2000)).fit().scores;
  };
  const Scores class_aware = scores("algorithm.scatter=class-aware"), paper = scores("algorithm.scatter=round-robin");
  EXPECT_GE(class_aware.modes, 7);  // Depending on the CPU's rounding, one class ends just beside its mode.
  EXPECT_GT(*class_aware.high_quality, 0.5);
  EXPECT_LT(*paper.high_quality, 0.2);
}

}  // namespace class_aware_test
}  // namespace agon
