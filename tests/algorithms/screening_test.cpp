// Invalid messages of one site, in every algorithm. Ranks are threads, and the attacker rewrites its messages.

#include <bit>
#include <cmath>
#include <cstring>
#include <set>

#include "algorithms/core/faults.h"
#include "datasets/sites.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/threads.h"
#include "engine/distributed/collectives.h"
#include "engine/io/safetensors.h"
#include "kernels/runtime/log.h"
#include "tests/support/refused.h"
#include "tests/support/training.h"

namespace agon {
namespace screening_test {

using namespace training;
using Overrides = std::vector<std::string>;

/// Rewrites a message in place. Messages of one byte, such as those of barriers, arrive as an empty span.
using Attack = std::function<void(std::span<float> message)>;

constexpr size_t kPartStatusBytes = 512;

/// Passes all messages on, after `attack` has rewritten them.
class Relay final : public Communicator {
 public:
  explicit Relay(std::shared_ptr<Communicator> inner) : inner_(std::move(inner)) {}
  std::string name() const override { return inner_->name(); }
  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    std::vector<Outgoing> sent(out.begin(), out.end());
    std::vector<std::vector<float>> copies;
    for (Outgoing& message : sent) {
      if (!attack) break;
      if (message.bytes == kPartStatusBytes && !lies_about_checkpoints) continue;
      std::vector<float>& copy = copies.emplace_back(message.bytes / 4 + 1, 1e-45f);  // its first byte is 1
      if (message.bytes > 1) std::memcpy(copy.data(), message.data, message.bytes);
      attack({copy.data(), message.bytes / 4});
      message.data = copy.data();
    }
    inner_->exchange(sent, in);
  }
  uint8_t sync_control(int64_t, uint8_t) override { return 0; }  // A site cannot stop the run.
  void abort(int exit_code) override { std::_Exit(exit_code); }

  bool lies_about_checkpoints = false;
  Attack attack;  // An attacker also answers every yes-or-no question with yes.

 private:
  std::shared_ptr<Communicator> inner_;
};

/// Returns an attack that overwrites the last value of every message with at least `min_size` values.
Attack plant(float value, size_t min_size = 1) {
  return [=](std::span<float> message) {
    if (message.size() >= min_size) message.back() = value;
  };
}

/// Returns sites named "a", "b" ... with the given numbers of workers.
DataSource sites_of(const std::vector<int>& workers, const std::string& dataset = "ring") {
  std::vector<Site> sites;
  uint64_t seed = 0;
  for (const int count : workers) {
    std::vector<Dataset> shards;
    while (std::ssize(shards) < count)
      shards.push_back(synthesize(dataset, {.count = 20, .test_count = 10, .seed = ++seed}).train);
    sites.push_back(make_site(std::string(1, static_cast<char>('a' + sites.size())), shards));
  }
  return sites_data_source(sites, nullptr);
}

/// Returns the settings of a run of 80 iterations, in which an epoch has 4.
Settings run_settings(Overrides overrides, const std::string& toml = kRing) {
  overrides.insert(overrides.begin(), {"run.iterations=80", "run.log_every=20", "run.checkpoint_every=35"});
  return settings_of(toml, overrides);
}

struct Outcome {
  Summary summary;
  float largest = 0;  // magnitude in the final generator and in the state of the server and the honest sites

  /// Returns the sites that are named in events of `kinds`.
  std::set<std::string> sites(const std::set<std::string>& kinds) const {
    std::set<std::string> names;
    for (const Event& event : summary.events)
      if (kinds.contains(event.kind)) names.insert(event.site);
    return names;
  }
  std::string events() const { return to_json(summary.events).dump(); }
};

/// Describes a run in which each site is a rank. Site "a" attacks, because rank 0 tends to ask the first worker.
struct Federation {
  Overrides overrides = {};
  Attack attack = {};
  std::vector<int> workers = {1, 1, 1};
  std::string toml = kRing;
  std::string resume_in = {};  // a folder of checkpoints
  bool lies_about_checkpoints = false;

  Outcome run() const {
    std::vector<int> ranks;
    for (size_t site = 0; site < workers.size(); ++site) ranks.insert(ranks.end(), workers[site], 1 + site);
    Settings settings = run_settings(overrides, toml);
    settings.set("world.ranks=" + nlohmann::json(ranks).dump());
    const DataSource data = sites_of(workers, settings.text("data.path"));
    std::optional<ScratchFolder> scratch;
    const std::string folder = resume_in.empty() ? scratch.emplace() / "run" : resume_in;
    Outcome outcome;
    std::vector<std::vector<float>> values(1 + workers.size());
    run_as_processes(1 + static_cast<int>(workers.size()), [&](std::shared_ptr<Communicator> inner) {
      const auto relay = std::make_shared<Relay>(inner);
      const int rank = relay->rank();
      Trainer trainer(settings, data, relay);
      if (rank == 1) relay->attack = attack;
      relay->lies_about_checkpoints = lies_about_checkpoints;
      trainer.set_checkpoint_folder(folder);
      trainer.resume();
      const Summary summary = trainer.fit();
      const GeneratorWeights generator = trainer.algorithm().generator_weights(0);
      for (const auto& [name, model] : trainer.context().state().models())
        for (const BatchedModel::Arena& arena : model->arenas())
          for (int64_t r = 0; r < model->replicas() && rank != 1; ++r)
            std::ranges::copy(to_host<float>(model->device(), arena.rows.at(r), arena.count),
                              std::back_inserter(values[rank]));
      if (rank != 0) return;
      std::ranges::copy(generator.weights, std::back_inserter(values[0]));
      outcome = {summary};
    });
    for (const std::vector<float>& own : values)
      for (const float value : own)
        outcome.largest = std::max(outcome.largest, std::isnan(value) ? INFINITY : std::abs(value));
    return outcome;
  }
};

/// Trains on the same sites as a Federation, in one process.
Outcome simulate(const Overrides& overrides, const std::vector<int>& workers = {1, 1, 1}) {
  Trainer trainer(run_settings(overrides), sites_of(workers), local_communicator());
  return {trainer.fit()};
}

const std::set<std::string> kAttacker = {"a"}, kNobody = {};

class Screened : public testing::Test {
 protected:
  void SetUp() override { raise_log_level(LogLevel::kError); }
};

struct Row {
  std::string name;
  Overrides overrides;
};

const Row kRows[] = {
    {"md_gan", {"algorithm.swap_epochs=0"}},
    {"md_gan_swaps", {"algorithm.swap_epochs=0.25", "algorithm.swap_optimizer_state=transfer", "algorithm.kappa=2"}},
    {"md_gan_swaps_reset", {"algorithm.swap=uniform", "algorithm.swap_optimizer_state=reset"}},
    {"md_gan_class_aware", {"algorithm.scatter=class-aware", "gan.conditional=yes"}},
    {"md_gan_top_k", {"algorithm.compress_feedback=top-k"}},
    {"md_gan_median", {"algorithm.aggregation=median", "algorithm.byzantine_tolerance=1"}},
    {"md_gan_join", {"world.join=[\"2:2\", \"4:2\", \"6:2\"]", "world.crash=[\"3:2\", \"5:2\"]"}},
    {"md_gan_roaming", {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=transfer"}},
    {"md_gan_async", {"algorithm.name=md-gan-async"}},
    {"ua_gan", {"algorithm.name=ua-gan"}},
    {"f2u", {"algorithm.name=f2u"}},
    {"all_reduce", {"algorithm.name=all-reduce", "generator.ema_decay=0.9"}},
    {"fl_gan", {"algorithm.name=fl-gan"}},
    {"fl_gan_chunks", {"algorithm.name=fl-gan", "algorithm.optimizer_state=reset", "algorithm.workers_per_chunk=1"}},
    {"fedgan_16_bits",
     {"algorithm.name=fedgan", "algorithm.round_iterations=3", "algorithm.optimizer_state=average",
      "algorithm.model_bits=16"}},
    {"fegan", {"algorithm.name=fegan", "algorithm.round_iterations=2"}},
    {"cyclic", {"algorithm.name=cyclic", "algorithm.local_steps=2", "algorithm.model_bits=16"}},
    {"gossip", {"algorithm.name=gossip", "algorithm.round_iterations=3"}},
    {"gossip_ind", {"algorithm.name=gossip-ind", "algorithm.round_iterations=3", "algorithm.optimizer_state=average"}},
    {"ren_serial", {"algorithm.name=ren-serial"}},
    {"ren_parallel", {"algorithm.name=ren-parallel", "algorithm.aggregation=trimmed-mean"}},
    {"lipizzaner", {"algorithm.name=lipizzaner", "run.iterations=20", "eval.samples=50"}},
    {"local", {"algorithm.name=local"}},
};

class EveryAlgorithm : public Screened, public testing::WithParamInterface<Row> {};
INSTANTIATE_TEST_SUITE_P(Rows, EveryAlgorithm, testing::ValuesIn(kRows),
                         [](const auto& row) { return row.param.name + "_threads"; });

TEST_P(EveryAlgorithm, SurvivesNonFiniteValuesInEveryMessage) {
  for (const float value : {NAN, -INFINITY}) {
    SCOPED_TRACE(value);
    const Outcome outcome = Federation{GetParam().overrides, plant(value)}.run();
    EXPECT_FALSE(outcome.summary.interrupted);
    EXPECT_LT(outcome.largest, 10);
    EXPECT_EQ(outcome.sites({"dropped"}), kAttacker) << outcome.events();
  }
}

TEST_P(EveryAlgorithm, HonestSitesGetTheResultOfOneProcessWithoutScreening) {
  const std::vector<int> workers = {2, 1, 2};
  Overrides overrides = GetParam().overrides;
  const Outcome apart = Federation{overrides, {}, workers}.run(), together = simulate(overrides, workers);
  const bool keeps_generators = GetParam().name == "local";
  EXPECT_EQ(apart.summary.weights_hash == together.summary.weights_hash, !keeps_generators);
  EXPECT_EQ(apart.events(), together.events());
  EXPECT_EQ(apart.sites({"dropped"}), kNobody);

  overrides.push_back("world.screening=off");
  const Summary unscreened = simulate(overrides, workers).summary;
  EXPECT_EQ(together.summary.weights_hash, unscreened.weights_hash);
  EXPECT_EQ(together.summary.comm_stats.to_json(), unscreened.comm_stats.to_json());
}

using Attacks = Screened;

/// Checks that the attack of `federation` stops the run with `message`, that no checkpoint holds a NaN or an infinity,
/// and that the run then resumes to the result that it has without the attack.
void expect_stop_and_resume(Federation federation, const std::string& message) {
  const ScratchFolder folder;
  federation.resume_in = folder / "run";
  expect_refused({{"attack", [&] { federation.run(); }, message, ErrorCode::kRun}});
  ASSERT_FALSE(list_checkpoints(folder / "run").empty());
  for (const auto& entry : std::filesystem::directory_iterator(folder / "run")) {
    if (entry.path().extension() != ".safetensors") continue;
    const SafetensorsFile file = SafetensorsFile::open(entry.path());
    for (const SafeTensor& tensor : file.tensors())
      EXPECT_TRUE(tensor.dtype != "F32" ||
                  std::ranges::all_of(tensor.values<float>(), [](float x) { return std::isfinite(x); }))
          << tensor.name << " in " << entry.path();
  }
  federation.attack = {};
  const Outcome resumed = federation.run();
  EXPECT_EQ(resumed.summary.weights_hash, simulate(federation.overrides).summary.weights_hash);
  EXPECT_EQ(resumed.sites({"lost"}), kNobody);
}

TEST_F(Attacks, ValuesThatOverflowLaterStopTheRunAtItsLastGoodCheckpoint_threads) {
  // Feedback has 10 values, and a discriminator 41. The first checkpoint, of iteration 35, precedes each attack.
  for (const auto& [algorithm, size, skipped] :
       {std::tuple{"md-gan", 10u, 40}, {"md-gan", 41u, 10}, {"cyclic", 41u, 15}, {"fl-gan", 41u, 10}}) {
    SCOPED_TRACE(fmt::format("{} {}", algorithm, size));
    const Attack attack = [size = size, skipped = skipped, sent = 0](std::span<float> message) mutable {
      if (message.size() == size && ++sent > skipped) std::ranges::fill(message, 1e30f);
    };
    expect_stop_and_resume({{fmt::format("algorithm.name={}", algorithm)}, attack}, "training diverged");
  }
}

TEST_F(Attacks, ZeroedSpectralNormVectorsOrWeightsDoNotReachTheNextSite_threads) {
  const Overrides overrides = {
      "algorithm.name=cyclic", "algorithm.local_steps=2",
      R"(discriminator.layers=[{layer = "linear", out_features = 10, spectral_norm = true}, "relu", "linear 1"])"};
  EXPECT_EQ(Federation{overrides}.run().events(), "[]");
  for (const size_t size : {12, 41}) {  // the two vectors, and the weights
    const Attack attack = [size](std::span<float> message) {
      if (message.size() == size) std::ranges::fill(message, 0.f);
    };
    const Outcome outcome = Federation{overrides, attack}.run();
    EXPECT_EQ(outcome.summary.iterations, 80);
    EXPECT_LT(outcome.largest, 10);
    EXPECT_EQ(outcome.sites({"dropped"}), kAttacker) << outcome.events();
  }
}

TEST_F(Attacks, AFalseCheckpointErrorStopsTheRunAtItsLastGoodCheckpoint_threads) {
  const Attack lie = [sent = 0](std::span<float> message) mutable {
    if (message.size_bytes() == kPartStatusBytes && ++sent > 1)
      std::strcpy(reinterpret_cast<char*>(&message[4]), "a lie");
  };
  expect_stop_and_resume({.attack = lie, .lies_about_checkpoints = true}, "a lie");
}

TEST_F(Attacks, NanLossesAndFalseClaimsAffectNoOtherSite_threads) {
  const Attack lie = [](std::span<float> message) {
    if (message.size() <= 2) std::ranges::fill(message, std::bit_cast<float>(-1));
  };
  const ScratchFolder folder;
  const Outcome outcome =
      Federation{.overrides = {"run.iterations=50"}, .attack = lie, .resume_in = folder / "run"}.run();
  EXPECT_EQ(outcome.sites({"dropped"}), kAttacker);
  for (const char* subject : {"losses", "loss counts", "learning rates", "step counts"})
    EXPECT_NE(outcome.events().find(subject), std::string::npos) << subject;
  EXPECT_EQ(outcome.summary.weights_hash, simulate({"run.iterations=50"}).summary.weights_hash);

  // When the run resumes, the attacker claims that the checkpoint is damaged and that every site's part is missing.
  const Outcome resumed = Federation{.attack = lie, .resume_in = folder / "run"}.run();
  EXPECT_EQ(resumed.summary.iterations, 80);
  for (const Event& event : resumed.summary.events) EXPECT_EQ(event.worker, 0) << resumed.events();
}

TEST_F(Attacks, NegativeSecondMomentsAreDropped_threads) {
  const Overrides overrides = {"algorithm.swap_optimizer_state=transfer"};
  // A discriminator travels as weights, first moments and second moments, of 41 values each.
  const Attack attack = [sent = 0](std::span<float> message) mutable {
    if (message.size() == 41 && sent++ % 3 == 2) std::ranges::fill(message, -1e-9f);
  };
  const Outcome outcome = Federation{overrides, attack}.run();
  EXPECT_LT(outcome.largest, 10);
  EXPECT_EQ(outcome.sites({"dropped"}), kAttacker) << outcome.events();
}

TEST_F(Attacks, BuffersAreScreened_threads) {
  const Attack attack = [](std::span<float> message) {
    if (message.size() == 24) message.back() = NAN;  // the running means and variances
  };
  const Outcome outcome =
      Federation{{"algorithm.name=fl-gan", R"(generator.layers=["linear 12", "batch_norm", "linear 2"])"}, attack}
          .run();
  EXPECT_LT(outcome.largest, 100);
  EXPECT_EQ(outcome.sites({"dropped"}), kAttacker) << outcome.events();
}

TEST_F(Screened, DivergenceIsStillReported) {
  for (const char* algorithm : {"md-gan", "fl-gan", "gossip", "local"})
    for (const std::vector<int>& workers : {std::vector{1}, {1, 1, 1}}) {
      const Overrides overrides = {fmt::format("algorithm.name={}", algorithm), "discriminator.optimizer=sgd",
                                   "discriminator.learning_rate=1000", "gan.loss=wasserstein"};
      expect_refused({{algorithm, [&] { simulate(overrides, workers); }, "training diverged", ErrorCode::kRun}});
    }
}

TEST_F(Screened, IsOffInSimulationsUnlessRequested) {
  Overrides overrides = {"algorithm.byzantine_workers=1", "algorithm.attack=nan"};
  expect_refused({{"unscreened", [&] { train(run_settings(overrides)); }, "training diverged", ErrorCode::kRun}});
  overrides.push_back("world.screening=on");
  EXPECT_EQ(Outcome{train(run_settings(overrides))}.sites({"dropped"}).size(), 1u);
}

TEST_F(Screened, FedAvgAggregatesRobustly) {
  const auto average = [](bool screened, Aggregation aggregation) {
    TrainContext context(settings_of(kRing, {screened ? "world.screening=on" : "world.screening=off"}),
                         synthesize("ring", {.count = 50, .test_count = 10, .seed = 1}));
    const auto add = [&](const char* name, Place place) -> BatchedModel& {
      return context.add_model(name, context.gan().discriminator, {}, place, context.membership().local_workers())
          .batched();
    };
    BatchedModel &models = add("models", Place::kWorkers), &server = add("server", Place::kServer);
    server.set_replica(0, std::vector(41, 100.f), {});
    for (int64_t r = 0; const float update : {1.f, 2.f, 90.f, 3.f, 4.f})
      models.set_replica(r++, std::vector(41, 100 + update), {});
    context.world().next_iteration();
    collectives::average(context.world(), models, Mixing::average(5), server, MessageKind::kDiscriminators,
                         {.aggregation = aggregation});
    EXPECT_EQ(models.replica_weights(2), server.replica_weights(0));
    return server.replica_weights(0)[7] - 100;
  };
  using Rule = Aggregation::Rule;
  EXPECT_NEAR(average(false, {}), (10 + 90) / 5.0, 1e-4);
  EXPECT_NEAR(average(true, {}), (10 + 90) / 5.0, 1e-4);
  EXPECT_NEAR(average(false, {Rule::kMedian, 1}), 3, 1e-4);
  EXPECT_NEAR(average(true, {Rule::kTrimmedMean, 1}), 3, 1e-4);
  EXPECT_NEAR(average(false, {Rule::kKrum, 1}), 2, 1e-4);
  expect_refused(
      {{"too few",
        start(kRing, {"algorithm.name=fl-gan", "algorithm.aggregation=median", "algorithm.byzantine_tolerance=3"}),
        "needs 7 workers per round", ErrorCode::kUsage}});
}

}  // namespace screening_test
}  // namespace agon
