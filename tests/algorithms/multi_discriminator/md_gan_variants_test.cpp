// The MD-GAN variants of the paper's section VII: asynchronous updates, compression, Byzantine workers, fewer
// discriminators.
#include <set>

#include "algorithms/metrics/metrics.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/multi_discriminator/swaps.h"
#include "engine/distributed/collectives.h"
#include "tests/algorithms/sequential_reference.h"

namespace agon {
namespace md_gan_variants_test {

using namespace training;

TEST(MdGanAsync, MatchesSequentialReference) {
  for (const std::string& base : {kRing, kStrokes}) {
    const Settings s =
        settings_of(base, {"algorithm.name=md-gan-async", "run.iterations=11", "algorithm.swap_epochs=0"});
    Trainer trainer(s, data_of(s));
    trainer.fit();
    SequentialReference reference(s, data_of(s));
    for (int i = 0; i < 11; ++i) reference.async_iteration();
    const auto models = trainer.context().state().models();
    expect_close(models.at("generator")->replica_weights(0), reference.G(0).replica_weights(0), 0, "G");
    for (int64_t n = 0; n < s.integer("world.workers"); ++n)
      expect_close(models.at("discriminators")->replica_weights(n),
                   reference.D(static_cast<size_t>(n)).replica_weights(0), 0, "D_n");
  }
}

TEST(MdGanAsync, FastWorkersSendMoreFeedback) {
  // At 1e4 FLOP/s, computation dominates the simulated time.
  const Settings s = settings_of(kRing, {"algorithm.name=md-gan-async", "run.iterations=400", "sim.spread=0.6",
                                         "sim.worker_flops=1e4", "sim.latency=0", "algorithm.swap_epochs=0"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  const LinkSimulator& network = *trainer.context().gan().links;
  int64_t received = 0;
  double speeds = 0;
  for (int64_t n = 0; n < 5; ++n) speeds += 1 / network.compute_seconds(n, 1);
  for (int64_t n = 0; n < 5; ++n) {
    const Traffic sent = summary.comm_stats.sent(MessageKind::kFeedback, n);
    received += sent.messages;
    EXPECT_NEAR(static_cast<double>(sent.messages), 400 / network.compute_seconds(n, 1) / speeds, 3) << n;
    EXPECT_EQ(summary.comm_stats.received(MessageKind::kBatches, n).messages, 2 * (1 + sent.messages));
  }
  EXPECT_EQ(received, 400);
}

TEST(MdGanAsync, DoesNotWaitForSlowWorkers) {
  const std::vector<std::string> slow{"sim.spread=0.9", "sim.worker_flops=1e6", "sim.latency=0",
                                      "algorithm.swap_epochs=0", "run.iterations=200"};
  const auto seconds = [&](const char* name) {
    std::vector<std::string> overrides = slow;
    overrides.push_back(fmt::format("algorithm.name={}", name));
    return train(settings_of(kRing, overrides)).seconds_simulated;
  };
  // Synchronous MD-GAN applies five feedbacks per iteration, so it needs a fifth of the iterations for the same number.
  EXPECT_LT(seconds("md-gan-async"), seconds("md-gan") / 5) << "synchronous MD-GAN waits for the slowest";
}

TEST(MdGan, SimulatedTimeIsThatOfServerAndWorkerInTurn) {
  const Settings s = settings_of(
      kRing, {"run.iterations=100", "sim.kind=links", "sim.latency=0", "sim.bandwidth=1e15",
              "sim.server_bandwidth=1e15", "algorithm.swap_epochs=0", "sim.server_flops=1e6", "sim.worker_flops=1e5"});
  const nlohmann::json planned = plan(s, shape_of(data_of(s)));
  const double expected = 100 * (planned["flops"]["server_per_iteration"].get<double>() / 1e6 +
                                 planned["flops"]["worker_per_iteration"].get<double>() / 1e5);
  EXPECT_NEAR(planned["seconds_simulated"].get<double>(), expected, 1e-3 * expected);
}

TEST(Compression, BytesByHand) {
  EXPECT_EQ(Compression{}.bytes(10, 784), 31360);
  using Kind = Compression::Kind;
  EXPECT_EQ(Compression{Kind::kBf16}.bytes(10, 784), 15680);
  EXPECT_EQ(Compression{Kind::kInt8}.bytes(10, 784), 7880);
  EXPECT_EQ((Compression{Kind::kTopK, 0.1}.bytes(10, 784)), 10 * 78 * 8);
  EXPECT_EQ((Compression{Kind::kTopK, 1e-6}.bytes(10, 784)), 10 * 8) << "at least one value";
  const auto bytes = [](std::vector<std::string> overrides) {
    const Settings s = settings_of(kStrokes, overrides);
    return plan(s, shape_of(data_of(s)))["traffic"]["per_iteration"];
  };
  EXPECT_EQ(bytes({"algorithm.compress_batches=int8"})["batches"], 2 * 4 * (784 + 4));
  EXPECT_EQ(bytes({"algorithm.compress_batches=int8"})["feedback"], 4 * 784 * 4);
  EXPECT_EQ(bytes({"algorithm.compress_feedback=bf16"})["feedback"], 4 * 784 * 2);
}

TEST(Compression, ChangesTheResult) {
  const std::string plain = train(settings_of(kStrokes, {})).weights_hash;
  std::set<std::string> hashes{plain};
  for (const char* key : {"algorithm.compress_batches=int8", "algorithm.compress_feedback=int8",
                          "algorithm.compress_feedback=bf16", "algorithm.compress_feedback=top-k"})
    hashes.insert(train(settings_of(kStrokes, {key})).weights_hash);
  EXPECT_EQ(hashes.size(), 5u);
}

TEST(ByzantineWorkers, ApplyTheConfiguredAttack) {
  const auto device = open_device("cpu", 1);
  World world(device, 6, 3);
  for (const char* attack : {"sign-flip", "random", "constant", "free-rider"}) {
    SCOPED_TRACE(attack);
    const ByzantineWorkers byzantine(
        settings_of(kRing, {"algorithm.byzantine_workers=2", fmt::format("algorithm.attack={}", attack),
                            "algorithm.attack_scale=3"}),
        6, 3);
    std::vector<float> sent_values(600);
    for (size_t i = 0; i < sent_values.size(); ++i) sent_values[i] = static_cast<float>(1 + i);
    const Value feedback = world.from_workers(50, {1, 1, 2}, [&](int64_t n) {
      return std::vector(sent_values.begin() + 100 * n, sent_values.begin() + 100 * (n + 1));
    });
    constexpr double kSamples = 6 * 50;  // The generator's loss is a mean over them.
    const Value images = world.full(50, {1, 1, 2}, 0, Place::kWorkers);
    const Value loss = (byzantine.attack(world, images) * feedback).sum() / kSamples;
    const std::vector<float> received = (grad(loss, images) * kSamples).to_host();
    int64_t count = 0;
    for (int64_t n = 0; n < 6; ++n) {
      count += byzantine.is_byzantine(n) ? 1 : 0;
      double squares = 0;
      for (size_t i = static_cast<size_t>(100 * n); i < static_cast<size_t>(100 * (n + 1)); ++i) {
        squares += static_cast<double>(received[i]) * static_cast<double>(received[i]) / 100;
        const std::string kind = byzantine.is_byzantine(n) ? attack : "truth";
        if (kind == "random") continue;
        EXPECT_FLOAT_EQ(received[i], kind == "truth"       ? sent_values[i]
                                     : kind == "sign-flip" ? -3 * sent_values[i]
                                     : kind == "constant"  ? 3.f
                                                           : 0.f);
      }
      if (byzantine.is_byzantine(n) && std::string(attack) == "random") {
        EXPECT_NEAR(std::sqrt(squares), 3, 0.8);
      }
    }
    EXPECT_EQ(count, 2);
  }
}

TEST(ByzantineWorkers, FreeRidersDoNotTrain) {
  const Settings s = settings_of(kRing, {"algorithm.byzantine_workers=2", "algorithm.attack=free-rider",
                                         "algorithm.swap_epochs=0", "run.iterations=6"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  const std::vector<int64_t> honest = ByzantineWorkers(s, 5, 3).training_workers(trainer.context().membership());
  ASSERT_EQ(honest.size(), 3u);
  BatchedModel& D = *trainer.context().state().models().at("discriminators");
  for (int64_t n = 0; n < 5; ++n) {
    const bool works = std::ranges::binary_search(honest, n);
    EXPECT_EQ(D.optimizer().step_counts()[n], works ? 6 : 0) << "worker " << n;
    EXPECT_EQ(summary.comm_stats.sent(MessageKind::kFeedback, n).messages, 6) << "free riders send zeros";
  }
}

TEST(ByzantineWorkers, RobustAggregationIgnoresThem) {
  // Five workers, one batch: the honest ones send 1, 2, 3, 4, and the Byzantine one sends -1e6.
  const auto device = open_device("cpu", 1);
  World world(device, 5, 1);
  TensorBuffer feedback(device, 5, 1, {1, 1, 1}), sum(device, 1, 1, {1, 1, 1});
  const auto merged = [&](Aggregation::Rule rule) {
    feedback.set(std::vector<float>{1, 2, -1e6f, 3, 4});
    collectives::reduce(world, feedback, 0, 0.2f, sum, 1, {.aggregation = {rule, 1}});
    return sum.host()[0];
  };
  EXPECT_NEAR(merged(Aggregation::Rule::kMean), 0.2 * (10 - 1e6), 1);
  EXPECT_FLOAT_EQ(merged(Aggregation::Rule::kMedian), 2);
  EXPECT_FLOAT_EQ(merged(Aggregation::Rule::kTrimmedMean), 2);
  EXPECT_FLOAT_EQ(merged(Aggregation::Rule::kKrum), 2) << "the two nearest of 2 are 1 and 3; 3 comes later";
  expect_refused(
      {{"too few for krum",
        start(kRing, {"algorithm.aggregation=krum", "algorithm.kappa=2", "algorithm.byzantine_workers=1"}),
        "needs 5 workers", ErrorCode::kUsage},
       {"too few to trim", start(kRing, {"algorithm.aggregation=trimmed-mean", "algorithm.byzantine_workers=3"}),
        "needs 7 workers", ErrorCode::kUsage},
       {"more attackers than workers", start(kRing, {"algorithm.byzantine_workers=6"}), "algorithm.byzantine_workers",
        ErrorCode::kUsage}});
}

TEST(Swaps, FewerDiscriminatorsVisitAllWorkers) {
  // Two discriminators among five workers, a swap every 2 iterations.
  const Settings s = settings_of(kRing, {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=transfer",
                                         "algorithm.swap_epochs=0.25", "run.iterations=40"});
  Trainer trainer(s, data_of(s));
  const Summary summary = trainer.fit();
  BatchedModel& model = *trainer.context().state().models().at("discriminators");
  EXPECT_EQ(model.replicas(), 2);
  int64_t received = 0;
  for (int64_t n = 0; n < 5; ++n) {
    const int64_t batches = summary.comm_stats.received(MessageKind::kBatches, n).messages;
    EXPECT_GT(batches, 0) << "every shard is used";
    received += batches;
  }
  EXPECT_EQ(received, 40 * 2 * 2) << "two owners receive two batches per iteration";
  const Traffic moved = summary.comm_stats.total(MessageKind::kDiscriminators);
  EXPECT_GT(moved.messages, 20);
  EXPECT_LE(moved.messages, 40);
  EXPECT_EQ(moved.bytes, moved.messages * 4 * model.model_floats(/*with_optimizer_state=*/true));
  expect_refused(
      {{"optimizer state is kept", start(kRing, {"algorithm.discriminators=2"}), "algorithm.swap_optimizer_state",
        ErrorCode::kUsage},
       {"faults",
        start(kRing, {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=reset", "world.crash_every=4"}),
        "does not support scheduled failures", ErrorCode::kUsage},
       {"k > n_D",
        start(kRing, {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=reset", "algorithm.kappa=3"}),
        "at most", ErrorCode::kUsage}});
}

TEST(Learning, MdGanVariantsCoverTheRing) {
  for (const std::vector<std::string>& overrides : std::vector<std::vector<std::string>>{
           {"algorithm.compress_batches=int8", "algorithm.compress_feedback=int8"},
           {"algorithm.byzantine_workers=1", "algorithm.attack_scale=10", "algorithm.aggregation=median",
            "world.workers=5"},
           {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=transfer"}}) {
    SCOPED_TRACE(overrides.front());
    expect_to_cover_the_ring(overrides);
  }
}

}  // namespace md_gan_variants_test
}  // namespace agon
