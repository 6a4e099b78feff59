// End-to-end runs with the algorithms' options (conformance_test.cpp covers their defaults): agreement with the plan,
// resuming, determinism, simulated failures and invalid settings.
#include <filesystem>
#include <fstream>
#include <set>

#include "algorithms/core/faults.h"
#include "algorithms/core/registry.h"
#include "algorithms/train/run_folder.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/threads.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "tests/support/training.h"

namespace agon {
namespace training_test {

using namespace training;

/// Describes a test run: base settings (TOML) and overrides.
struct Run {
  std::string name;
  const std::string& base;
  std::vector<std::string> overrides;
};
std::ostream& operator<<(std::ostream& out, const Run& run) { return out << run.name; }

const std::vector<std::string> kGrid = {"algorithm.name=lipizzaner", "world.workers=4", "run.iterations=5",
                                        "gan.shared_init=false", "algorithm.fitness_batches=2"};

std::vector<std::string> plus(std::vector<std::string> list, const std::vector<std::string>& more) {
  list.insert(list.end(), more.begin(), more.end());
  return list;
}

const std::vector<Run>& runs() {
  static const std::vector<Run> list = {
      {"md_gan", kRing, {"algorithm.kappa=2"}},
      {"md_gan_k_is_N", kRing, {"algorithm.kappa=5", "algorithm.swap_epochs=0.5"}},
      {"md_gan_L3", kRing, {"algorithm.local_steps=3"}},
      {"md_gan_minimax", kRing, {"gan.loss=minimax", "algorithm.swap_epochs=0"}},
      {"md_gan_pairwise_transfer", kRing, {"algorithm.swap=pairwise", "algorithm.swap_optimizer_state=transfer"}},
      {"md_gan_ring_reset", kRing, {"algorithm.swap=ring", "algorithm.swap_optimizer_state=reset"}},
      {"md_gan_uniform",
       kRing,
       {"algorithm.swap=uniform", "algorithm.swap_optimizer_state=transfer", "gan.shared_init=false"}},
      {"md_gan_crash_every", kRing, {"world.crash_every=6", "algorithm.kappa=3"}},
      {"md_gan_crash_auto", kRing, {"world.crash_every=auto", "algorithm.kappa=log"}},
      {"md_gan_crash_and_join",
       kRing,
       {"world.crash=[\"5:2\", \"9:0\"]", "world.join=[\"3:4\", \"16:2\"]", "algorithm.kappa=4"}},
      {"md_gan_strokes", kStrokes, {"algorithm.kappa=2", "algorithm.local_steps=2"}},
      {"md_gan_projection",
       kStrokes,
       {R"(generator.layers=["linear 20", "conditional_batch_norm 10", "relu", "linear 784",
                             {layer = "reshape", height = 28, width = 28, channels = 1}, "tanh"])",
        R"(discriminator.layers=["flatten", "linear 9", "leaky_relu 0.2", "linear heads", "projection"])",
        "discriminator.penalty=wgan-gp", "discriminator.penalty_every=3"}},
      {"md_gan_burn_in",
       kStrokes,
       {R"(discriminator.layers=["augment_pipe 0.8", "flatten", {layer = "linear", out_features = "heads", init_gain = 1}])",
        "discriminator.penalty=r1r2", "gan.loss=relativistic", "gan.burn_in=5", "generator.ema_decay=0.9"}},
      {"md_gan_skew", kStrokes, {"data.partition=skew", "data.skew=60"}},
      {"md_gan_data_parallel",
       kStrokes,
       {"algorithm.data_parallel=true", "algorithm.scatter=class-aware", "data.partition=dirichlet",
        "world.crash=[\"3:1\"]"}},
      {"md_gan_teacher", kStrokes, {"teacher.steps=1"}},
      {"md_gan_bf16", kStrokes, {"run.precision=bf16"}},
      {"md_gan_fp16", kStrokes, {"run.precision=fp16", "discriminator.penalty=r1"}},
      {"md_gan_rmsprop_wgan",
       kRing,
       {"gan.loss=wasserstein", "discriminator.weight_clip=0.1", "discriminator.optimizer=rmsprop",
        "generator.optimizer=sgd", "algorithm.swap_optimizer_state=transfer"}},
      {"fl_gan_rounds_of_5",
       kRing,
       {"algorithm.name=fl-gan", "algorithm.round_iterations=5", "algorithm.optimizer_state=average"}},
      {"fl_gan_strokes_crash",
       kStrokes,
       {"algorithm.name=fl-gan", "algorithm.round_iterations=2", "world.crash=[\"3:1\"]",
        "algorithm.optimizer_state=reset"}},
      {"md_gan_bf16_messages", kRing, {"algorithm.compress_batches=bf16", "algorithm.compress_feedback=bf16"}},
      {"md_gan_int8_strokes", kStrokes, {"algorithm.compress_batches=int8", "algorithm.compress_feedback=int8"}},
      {"md_gan_top_k",
       kStrokes,
       {"algorithm.compress_feedback=top-k", "algorithm.topk_fraction=0.05", "world.crash=[\"3:1\"]"}},
      {"md_gan_byzantine_median",
       kRing,
       {"algorithm.byzantine_workers=2", "algorithm.aggregation=median", "algorithm.attack=random"}},
      {"md_gan_free_rider_krum",
       kRing,
       {"algorithm.byzantine_workers=1", "algorithm.aggregation=krum", "algorithm.attack=free-rider",
        "algorithm.kappa=1"}},
      {"md_gan_constant_trimmed",
       kRing,
       {"algorithm.byzantine_workers=1", "algorithm.aggregation=trimmed-mean", "algorithm.attack=constant",
        R"(world.crash=["9:1", "18:3"])"}},
      {"md_gan_roaming",
       kRing,
       {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=transfer", "algorithm.swap_epochs=0.5"}},
      {"md_gan_roaming_reset",
       kStrokes,
       {"algorithm.discriminators=1", "algorithm.swap_optimizer_state=reset", "algorithm.swap_epochs=0.06"}},
      {"md_gan_async", kRing, {"algorithm.name=md-gan-async", "sim.spread=0.5", "algorithm.swap_epochs=0.25"}},
      {"md_gan_async_strokes",
       kStrokes,
       {"algorithm.name=md-gan-async", "sim.spread=0.8", "sim.worker_flops=1e6", "algorithm.local_steps=2"}},
      {"md_gan_async_crash_and_join",
       kRing,
       {"algorithm.name=md-gan-async", "sim.spread=0.5", "algorithm.swap_epochs=0.25",
        "algorithm.swap_optimizer_state=transfer", "world.crash=[\"3:1\", \"8:0\"]", "world.join=[\"1:3\", \"12:1\"]"}},
      {"md_gan_async_joins_and_is_lost",
       kRing,
       {"algorithm.name=md-gan-async", "world.crash_every=4", "world.join=[\"4:1\"]"}},
      {"md_gan_async_crashes_strokes", kStrokes, {"algorithm.name=md-gan-async", "world.crash_every=5"}},
      {"ren_serial_16_bits", kRing, {"algorithm.name=ren-serial", "algorithm.model_bits=16"}},
      {"fl_gan_chunks",
       kRing,
       {"algorithm.name=fl-gan", "algorithm.round_iterations=6", "algorithm.optimizer_state=reset",
        "algorithm.workers_per_chunk=2", "world.crash=[\"9:1\"]"}},
      {"fedgan",
       kStrokes,
       {"algorithm.name=fedgan", "algorithm.round_iterations=2", "data.partition=skew", "data.skew=60"}},
      {"gossip_crash_and_join",
       kRing,
       {"algorithm.name=gossip", "algorithm.round_iterations=5", "algorithm.optimizer_state=average",
        "world.crash=[\"4:1\"]", "world.join=[\"11:1\"]"}},
      {"gossip_ind_chunks",
       kRing,
       {"algorithm.name=gossip-ind", "algorithm.round_iterations=4", "algorithm.optimizer_state=reset",
        "algorithm.workers_per_chunk=3"}},
      {"all_reduce", kRing, {"algorithm.name=all-reduce", "algorithm.local_steps=2", "world.crash=[\"7:3\"]"}},
      {"ren_serial_round_robin_crash_and_join",
       kRing,
       {"algorithm.name=ren-serial", "algorithm.schedule=round-robin", "algorithm.client_fraction=0.5",
        "algorithm.local_steps=2", "world.crash=[\"4:1\"]", "world.join=[\"11:1\"]"}},
      {"ren_serial_best_channels",
       kRing,
       {"algorithm.name=ren-serial", "algorithm.schedule=best-channels", "algorithm.client_fraction=0.2",
        "sim.kind=cell", "sim.fading=true", "algorithm.generator_steps=2"}},
      {"ren_parallel_proportional_fair",
       kRing,
       {"algorithm.name=ren-parallel", "algorithm.schedule=proportional-fair", "algorithm.client_fraction=0.6",
        "sim.kind=cell", "sim.fading=true"}},
      {"ua_gan_skew", kStrokes, {"algorithm.name=ua-gan", "data.partition=skew", "data.skew=60"}},
      {"f2u_2_steps", kRing, {"algorithm.name=f2u", "algorithm.local_steps=2", "world.crash_every=6"}},
      {"fegan_skew",
       kRing,
       {"algorithm.name=fegan", "algorithm.client_fraction=0.4", "algorithm.round_iterations=5", "data.partition=skew",
        "world.crash=[\"7:2\", \"8:3\"]", "world.join=[\"12:1\"]"}},
      {"fegan_round_lost",
       kRing,
       {"algorithm.name=fegan", "algorithm.client_fraction=0.2", "algorithm.round_iterations=4", "data.partition=skew",
        "world.crash=[\"6:0\", \"6:1\", \"7:2\", \"11:3\"]"}},
      {"fegan_average",
       kStrokes,
       {"algorithm.name=fegan", "algorithm.client_fraction=0.67", "algorithm.round_iterations=2",
        "algorithm.optimizer_state=average"}},
      {"cyclic_skew",
       kStrokes,
       {"algorithm.name=cyclic", "algorithm.local_steps=2", "algorithm.model_bits=16", "data.partition=skew",
        "data.skew=60"}},
      {"cyclic_faults",
       kRing,
       {"algorithm.name=cyclic", "algorithm.local_steps=3", "discriminator.penalty=r1", "discriminator.penalty_every=2",
        "world.crash=[\"7:2\"]", "world.join=[\"12:1\"]"}},
      {"local", kRing, {"algorithm.name=local", "gan.loss=hinge"}},
      {"standalone", kRing, {"algorithm.name=standalone", "world.workers=1", "gan.loss=least-squares"}},
      {"lipizzaner_1x1", kRing, plus(kGrid, {"world.workers=1"})},
      {"lipizzaner_mustangs_3x4_dieting", kRing,
       plus(kGrid, {"world.workers=12", "algorithm.mustangs=true", "data.partition=diet", "data.fraction=0.3"})},
      {"lipizzaner_reference_impl", kRing,
       plus(kGrid, {"world.workers=9", "algorithm.reference_impl=true", "data.partition=diet", "run.iterations=3"})},
      {"lipizzaner_crash_and_join", kStrokes,
       plus(kGrid, {"run.iterations=4", "generator.ema_decay=0.9", "generator.schedule=linear",
                    "world.crash=[\"1:1\", \"2:3\"]", "world.join=[\"3:1\"]"})},
  };
  return list;
}

class TrainingRun : public testing::TestWithParam<Run> {
 protected:
  Settings settings(std::vector<std::string> more = {}) const {
    std::vector<std::string> overrides = GetParam().overrides;
    overrides.insert(overrides.end(), more.begin(), more.end());
    return settings_of(GetParam().base, overrides);
  }
};
INSTANTIATE_TEST_SUITE_P(All, TrainingRun, testing::ValuesIn(runs()), [](const auto& info) { return info.param.name; });

/// Checks that a run's traffic, FLOPs and memory equal those of its plan.
void expect_planned(const nlohmann::json& planned, Trainer& trainer, const Summary& summary) {
  EXPECT_EQ(planned["traffic"]["total"], summary.comm_stats.to_json());
  EXPECT_GT(summary.seconds_simulated, 0);
  EXPECT_EQ(planned["seconds_simulated"], summary.seconds_simulated);
  const nlohmann::json flops = summary.to_json()["flops"];
  for (const auto& [name, count] : flops.items()) EXPECT_EQ(planned["flops"][name], count) << name;
  const bool server_generates = trainer.context().state().models().contains("generator");
  const std::string algorithm = trainer.settings().text("algorithm.name");
  EXPECT_EQ(server_generates && !algorithm.starts_with("ren") && algorithm != "cyclic",
            summary.comm_stats.total(MessageKind::kFeedback).bytes > 0);
  EXPECT_EQ(planned["parameters"]["generator"], summary.parameters.at("generator"));
  const BatchedModel::Memory held = trainer.context().state().memory();
  EXPECT_EQ(planned["memory"]["weights"], held.weights);
  EXPECT_EQ(planned["memory"]["gradients"], held.gradients);
  EXPECT_EQ(planned["memory"]["moments"], held.moments);
  EXPECT_EQ(planned["memory"]["activations"], held.activations);
}

TEST_P(TrainingRun, IsBitwiseIdenticalOnAnyNumberOfThreads) {
  const std::string one = train(settings()).weights_hash;
  EXPECT_EQ(one, train(settings({"run.threads=2"})).weights_hash);
  EXPECT_EQ(one, train(settings({"run.threads=3"})).weights_hash);
  EXPECT_NE(one, train(settings({"run.seed=4"})).weights_hash);
}

TEST_P(TrainingRun, MatchesItsPlanAndResumesBitwiseIdentically) {
  const Settings s = settings({"run.keep_checkpoints=1"});
  const nlohmann::json planned = plan(s, shape_of(data_of(s)));
  Trainer whole(s, data_of(s));
  const Summary expected = whole.fit();
  expect_planned(planned, whole, expected);
  const std::vector<float> expected_state = everything(whole.context());
  const int64_t last = s.integer("run.iterations");
  // The point of interruption is independent of the device, and the emulator is slow, especially for whole epochs.
  std::vector<int64_t> stops = {1, last / 2, last - 1};
  if (!testing_cpu()) stops = {last / 2};
  if (test_device_name() == "cuda-emulated" && GetParam().name.starts_with("lipizzaner")) stops.clear();
  for (const int64_t wanted : stops) {
    const int64_t stop = std::min(wanted, expected.iterations);  // The run ends early if all workers fail.
    ScratchFolder folder;
    /// Sets the flag that Ctrl-C sets, when the checkpoint is written.
    struct Interrupt : Observer {
      std::atomic<bool> stop{false};
      void on_checkpoint(const Summary&, const TrainedModels&) override { stop = true; }
    };
    const auto interrupt = std::make_shared<Interrupt>();
    Settings with_checkpoints = s;
    with_checkpoints.set_integer("run.checkpoint_every", stop);
    Trainer first(with_checkpoints, data_of(s));
    first.set_checkpoint_folder(folder.path());
    first.add_observer(interrupt);
    const Summary half = first.fit(interrupt->stop);
    ASSERT_EQ(half.iterations, stop);
    ASSERT_TRUE(half.interrupted || first.context().membership().size() == 0);

    Trainer second(s, data_of(s));
    second.set_checkpoint_folder(folder.path());
    ASSERT_TRUE(second.resume());
    EXPECT_EQ(second.iteration(), stop);
    const Summary summary = second.fit();
    EXPECT_EQ(summary.weights_hash, expected.weights_hash) << "interrupted after " << stop;
    EXPECT_EQ(summary.comm_stats.entries(), expected.comm_stats.entries());
    EXPECT_EQ(summary.seconds_simulated, expected.seconds_simulated);
    EXPECT_EQ(summary.events.size(), expected.events.size());
    EXPECT_EQ(everything(second.context()), expected_state);
    EXPECT_EQ(second.context().state().values(), whole.context().state().values());
  }
}

TEST(Trainer, StepsEqualFit) {
  struct Recorder : Observer {
    void on_train_begin(const Trainer&) override { calls.push_back("begin"); }
    void on_log(const LogRecord& record) override { calls.push_back(fmt::format("log {}", record.iteration)); }
    void on_evaluate(int64_t now, double, const Scores&) override { calls.push_back(fmt::format("evaluate {}", now)); }
    void on_checkpoint(const Summary& summary, const TrainedModels&) override {
      calls.push_back(fmt::format("checkpoint {}", summary.iterations));
    }
    void on_event(const Event& event) override { calls.push_back(event.kind); }
    void on_train_end(const Summary&, const TrainedModels&) override { calls.push_back("end"); }

    std::vector<std::string> calls;
  };
  constexpr int64_t kIterations = 12;
  const Settings s = settings_of(kRing, {fmt::format("run.iterations={}", kIterations), "run.log_every=3",
                                         "run.evaluate_every=5", "run.checkpoint_every=4", "world.crash=[\"6:1\"]"});
  const auto run = [&](int64_t steps) {
    const ScratchFolder folder;
    const auto recorder = std::make_shared<Recorder>();
    Trainer trainer(s, data_of(s));
    trainer.set_checkpoint_folder(folder.path());
    trainer.add_observer(recorder);
    for (int64_t i = 1; i <= steps; ++i) {
      EXPECT_EQ(trainer.step(), i <= kIterations);
      EXPECT_EQ(trainer.iteration(), std::min(i, kIterations));
      trainer.generator();  // Looking does not disturb the run.
    }
    const Summary summary = trainer.fit();
    EXPECT_FALSE(summary.interrupted);
    return std::tuple(summary.weights_hash, everything(trainer.context()), recorder->calls);
  };
  const auto expected = run(0);
  for (const char* call : {"begin", "log 3", "evaluate 5", "checkpoint 4", "lost", "end"})
    EXPECT_EQ(std::ranges::count(std::get<2>(expected), call), 1) << call;
  for (const int64_t steps : {int64_t{5}, kIterations, kIterations + 2}) EXPECT_EQ(run(steps), expected) << steps;
}

TEST(BestGenerator, IsKeptAndSurvivesAResume) {
  struct BestTracker : Observer {
    explicit BestTracker(std::string path) : file(std::move(path)) {}
    void on_evaluate(int64_t now, double, const Scores& scores) override {
      if (scores.selection_metric() > selection_metric) selection_metric = scores.selection_metric(), iteration = now;
    }
    void on_best_generator(const Generator& generator) override { generator.save(file); }

    const std::string file;
    int64_t iteration = 0;
    std::optional<std::pair<double, double>> selection_metric;
  };
  const ScratchFolder folder;
  const auto run = [&](int64_t iterations, const std::string& name, const std::shared_ptr<BestTracker>& tracker,
                       int64_t samples = 500) {
    const Settings s =
        settings_of(kRing, {"algorithm.name=md-gan", "run.evaluate_every=5", fmt::format("eval.samples={}", samples),
                            fmt::format("run.iterations={}", iterations)});
    Trainer trainer(s, data_of(s));
    trainer.set_checkpoint_folder(folder / name);
    trainer.resume();
    trainer.add_observer(tracker);
    return trainer.fit().to_json()["best"];
  };
  const auto whole = std::make_shared<BestTracker>(folder / "whole.safetensors"),
             parts = std::make_shared<BestTracker>(folder / "parts.safetensors");
  const nlohmann::json best = run(60, "whole", whole);
  EXPECT_EQ(best["iteration"], whole->iteration);
  run(30, "parts", parts);
  EXPECT_EQ(run(60, "parts", parts), best);
  EXPECT_TRUE(read_text(parts->file) == read_text(whole->file));
  // Scores from another number of samples are not comparable, so the best generator is replaced.
  EXPECT_EQ(run(65, "parts", parts, 400)["scores"]["samples"], 400);
}

TEST(Graphs, ReplayEqualsEagerLaunches) {
  if (testing_cpu()) GTEST_SKIP() << "needs another device: the CPU has no graphs";
  for (const auto& [name, kind] : algorithm_kinds())
    for (const std::string& base : {kRing, kStrokes}) {
      SCOPED_TRACE(name);
      // An operation is launched, then captured, then replayed. Lipizzaner's iterations are epochs.
      const std::string iterations = name == "lipizzaner" ? "run.iterations=3" : "run.iterations=5";
      const Settings settings =
          settings_of(base, plus(kind.check_overrides, {"algorithm.name=" + name, iterations, "run.evaluate_every=0"}));
      std::string hashes[2];
      for (const int graphs : {0, 1}) {
        setenv("AGON_CUDA_GRAPHS", std::to_string(graphs).c_str(), 1);  // read when a device is opened
        hashes[graphs] = train(settings).weights_hash;
      }
      unsetenv("AGON_CUDA_GRAPHS");
      EXPECT_EQ(hashes[0], hashes[1]);
    }
}

// Table IV of Hardy et al. 2019, CIFAR-10 with N = 10 (MB are MiB there), and the counts behind it.
TEST(Plan, ReproducesTableFour) {
  constexpr double kMiB = 1 << 20;
  const DataShape cifar{{{32, 32, 3}, 10}, 50000};
  for (const int64_t b : {10, 100}) {
    SCOPED_TRACE(b);
    const auto planned = [&](const std::string& preset, std::vector<std::string> more = {}) {
      more.push_back(fmt::format("algorithm.batch_size={}", b));
      return plan(resolve_settings("extends = \"" + preset + "\"", "test", more), cifar);
    };
    const nlohmann::json md = planned("md-gan-cifar10-cnn"), fl = planned("fl-gan-cifar10-cnn");
    EXPECT_EQ(md["parameters"]["generator"], 2932035);
    EXPECT_EQ(md["parameters"]["discriminator"], 1662891);
    const int64_t d = 32 * 32 * 3, iterations = 50000;
    // Each iteration a worker gets two batches, 2 b d floats, and answers with b d.
    EXPECT_EQ(md["traffic"]["per_iteration"]["batches"], 4 * 2 * b * d);
    EXPECT_NEAR(md["traffic"]["per_iteration"]["batches"].get<double>() / kMiB, b == 10 ? 0.23 : 2.34, 0.005);
    EXPECT_EQ(md["traffic"]["per_iteration"]["feedback"], 4 * b * d);
    EXPECT_EQ(md["traffic"]["server"]["per_iteration"]["batches"]["sent_bytes"], 10 * 4 * 2 * b * d);
    EXPECT_EQ(md["traffic"]["total"]["batches"]["bytes"], iterations * 10 * 4 * 2 * b * d);
    EXPECT_EQ(md["traffic"]["total"]["feedback"]["messages"], iterations * 10);
    // A swap moves theta: 6.34 MB. One every m E / b iterations: 5000 / b.
    EXPECT_EQ(md["traffic"]["per_exchange"]["discriminators"], 4 * 1662891);
    EXPECT_NEAR(md["traffic"]["per_exchange"]["discriminators"].get<double>() / kMiB, 6.34, 0.005);
    EXPECT_EQ(md["traffic"]["total"]["discriminators"]["messages"], iterations / (5000 / b) * 10);
    // FL-GAN: a worker sends and gets theta + w, 17.5 MB, 100 or 1000 times; the server ten times that.
    const int64_t table = fl["parameters"]["embedding"].get<int64_t>();
    const auto exchange = [&](const char* kind) { return fl["traffic"]["per_exchange"][kind].get<int64_t>(); };
    EXPECT_EQ(exchange("generators") + exchange("discriminators"), 4 * (2932035 + table + 1662891));
    EXPECT_NEAR(static_cast<double>(exchange("generators") + exchange("discriminators")) / kMiB, 17.5, 0.05);
    const nlohmann::json& server = fl["traffic"]["server"]["per_exchange"];
    EXPECT_NEAR((server["generators"]["received_bytes"].get<double>() +
                 server["discriminators"]["received_bytes"].get<double>()) /
                    kMiB,
                175, 0.5);
    EXPECT_EQ(fl["traffic"]["total"]["generators"]["messages"], (b == 10 ? 100 : 1000) * 10 * 2);
    EXPECT_TRUE(fl["traffic"]["per_iteration"].empty());
  }
}

TEST(Plan, OrdinaryIterationIsOneBeforeTheFaults) {
  const Settings s = settings_of(kRing, {"world.crash_every=auto", "algorithm.kappa=2"});
  const nlohmann::json crashing = plan(s, shape_of(data_of(s)));
  const Settings calm_settings = settings_of(kRing, {"algorithm.kappa=2"});
  const nlohmann::json calm = plan(calm_settings, shape_of(data_of(s)));
  EXPECT_EQ(crashing["traffic"]["per_iteration"], calm["traffic"]["per_iteration"]);
  EXPECT_EQ(crashing["traffic"]["per_exchange"], calm["traffic"]["per_exchange"]);
  EXPECT_LT(crashing["traffic"]["total"]["batches"]["bytes"], calm["traffic"]["total"]["batches"]["bytes"]);
}

TEST(Plan, KappaMayBeALogarithmOfTheWorkers) {
  const auto flops = [](const std::string& kappa) {
    const Settings s = settings_of(kRing, {"world.workers=10", "algorithm.kappa=" + kappa});
    return plan(s, shape_of(data_of(s)))["flops"];
  };
  EXPECT_EQ(flops("log"), flops("2"));
  EXPECT_EQ(flops("log2"), flops("3"));
  EXPECT_NE(flops("2"), flops("3"));
}

TEST(Plan, CountsRareExchanges) {
  // One exchange every 240 iterations (md-gan-async: every 240 turns of each worker). Worker 1 fails halfway.
  struct Row {
    std::string name;
    double messages;
  };
  for (const Row& row :
       {Row{"md-gan", 625 * (5 + 4)}, Row{"fl-gan", 2 * 625 * (5 + 4)}, Row{"md-gan-async", 125 * 5 + 156 * 4}}) {
    SCOPED_TRACE(row.name);
    const char* const period = row.name == "fl-gan" ? "algorithm.round_epochs=30" : "algorithm.swap_epochs=30";
    const Settings s = settings_of(
        kRing, {"algorithm.name=" + row.name, period, "run.iterations=300000", "world.crash=[\"150000:1\"]"});
    const nlohmann::json planned = plan(s, shape_of(data_of(s)));
    EXPECT_GT(planned["traffic"]["per_exchange"]["discriminators"], 0);
    EXPECT_NEAR(planned["traffic"]["total"]["discriminators"]["messages"].get<double>(), row.messages,
                0.01 * row.messages);
  }
}

TEST(Plan, ExtrapolatesLongRuns) {
  const auto planned = [&](std::vector<std::string> overrides, const std::string& iterations) {
    overrides.push_back("run.iterations=" + iterations);
    const Settings s = settings_of(kRing, overrides);
    return plan(s, shape_of(data_of(s)));
  };
  struct Row {
    std::vector<std::string> overrides;
    std::string kind;
    double messages;
  };
  for (const Row& row :
       {Row{{"algorithm.kappa=2", "world.crash=[\"50000:1\", \"200000:0\"]", "world.join=[\"180000:1\"]"},
            "feedback",
            5 * 50000 + 4 * 130000 + 5 * 20000 + 4 * 1},
        // A worker fails every 40,000 iterations.
        Row{{"algorithm.name=md-gan-async", "sim.spread=0.5", "world.crash_every=auto"}, "feedback", 200000},
        Row{{"algorithm.name=ren-serial", "sim.spread=0.5", "world.crash_every=auto"},
            "discriminators",
            40000. * 2 * (5 + 4 + 3 + 2 + 1)}}) {
    SCOPED_TRACE(row.overrides.front());
    const nlohmann::json run = planned(row.overrides, "200001");
    EXPECT_NEAR(run["traffic"]["total"][row.kind]["messages"].get<double>(), row.messages, 0.01 * row.messages);
    EXPECT_GT(planned(row.overrides, "999999999")["seconds_simulated"], run["seconds_simulated"]);
  }
  // A swap in each of 50,000 iterations among 6,000 workers: too many to execute, so the plan extrapolates.
  const nlohmann::json crowd = plan(resolve_settings("extends = \"md-gan-mnist-mlp\"", "test", {"world.workers=6000"}),
                                    {{{28, 28, 1}, 10}, 60000});
  EXPECT_TRUE(crowd["estimated"]);
  EXPECT_EQ(crowd["traffic"]["total"]["feedback"]["messages"], 6000 * 50000);
  EXPECT_EQ(crowd["traffic"]["total"]["discriminators"]["messages"], 6000 * 50000);
  const Settings s = settings_of(kStrokes, {"run.iterations=999999999", "algorithm.batch_size=1048576"});
  DataShape many = shape_of(data_of(s));
  many.count = int64_t{3} << 20, many.labels.clear();
  expect_refused({{"many bytes", [&] { plan(s, many); }, "would overflow a 64-bit byte counter", ErrorCode::kUsage}});
}

TEST(Faults, RunEndsWhenAllWorkersHaveFailed) {
  for (const char* name : {"md-gan", "fl-gan", "local", "lipizzaner"}) {
    SCOPED_TRACE(name);
    ScratchFolder folder;
    const Settings s = settings_of(kRing, {fmt::format("algorithm.name={}", name), "world.workers=3",
                                           "world.crash=[\"2:1\", \"5:0\", \"7:2\"]", "run.log_every=1"});
    const Summary summary = train(s, folder.path());
    EXPECT_EQ(summary.iterations, 7);
    EXPECT_FALSE(summary.interrupted);
    ASSERT_EQ(summary.events.size(), 3u);
    EXPECT_EQ(summary.events[2].worker, 2);
    Trainer again(s, data_of(s));
    again.set_checkpoint_folder(folder.path());
    ASSERT_TRUE(again.resume());
    EXPECT_EQ(again.fit().weights_hash, summary.weights_hash);
  }
}

TEST(BurnIn, FollowsHalfACosineInFewSteps) {
  const BurnIn burn_in{78'125};
  std::set<double> values;
  for (int64_t i = 1; i < 80'000; ++i) {
    const double angle = std::acos(-1.0) * std::min(1.0, static_cast<double>(i - 1) / 78'125);
    ASSERT_NEAR(*values.insert(burn_in.factor(i, 10, 1)).first, 5.5 + 4.5 * std::cos(angle), 0.06) << i;
  }
  EXPECT_LE(values.size(), 257u);
  EXPECT_EQ(BurnIn().factor(7, 0, 0.5), 1);
}

TEST(BurnIn, EndsAtThePublishedFractions) {
  // With a burn-in of one iteration, a run continues from the second with the final values.
  const auto after = [](const std::vector<std::string>& overrides) {
    const Settings settings = settings_of(
        kStrokes,
        plus({R"(discriminator.layers=["augment_pipe 0.8", "flatten", "linear heads"])", "discriminator.penalty=r1r2"},
             overrides));
    TrainContext context(settings, data_of(settings));
    const std::unique_ptr<Program> algorithm = make_algorithm(context);
    context.world().next_iteration();
    for (int i = 0; i < 3; ++i) context.world().next_iteration(), algorithm->run_iteration();
    return everything(context);
  };
  const std::vector<float> found =
      after({"gan.burn_in=1", "discriminator.penalty_weight=10", "generator.beta2=0.9", "discriminator.beta2=0.9",
             "generator.learning_rate=4e-3", "discriminator.learning_rate=4e-3"});
  EXPECT_EQ(found, after({"discriminator.penalty_weight=1", "generator.beta2=0.99", "discriminator.beta2=0.99",
                          "generator.learning_rate=1e-3", "discriminator.learning_rate=1e-3"}));
}

TEST(Faults, ScheduleOfALongRunIsFast) {
  // With the largest possible run.iterations, the schedule must skip the iterations that have no event.
  const int64_t last = 999'999'999;
  const Settings every = settings_of(kRing, {"world.crash_every=1"});
  ASSERT_EQ(FaultSchedule(every, 5, last, 3).events().size(), 5u);
  EXPECT_TRUE(FaultSchedule(every, 5, last, 3).alive(6).empty());
  const Settings listed = settings_of(kRing, {"world.crash_every=400000000", "world.crash=[\"999999998:3\"]"});
  const std::vector<Event> events = FaultSchedule(listed, 5, last, 1).events();
  ASSERT_EQ(events.size(), 3u);
  EXPECT_EQ(events[1].iteration, 800'000'000);
  EXPECT_EQ(events[2].iteration, 999'999'998);
}

TEST(Faults, JoiningWorkerCopiesAnother) {
  const Settings s = settings_of(kRing, {"world.crash=[\"3:1\"]", "world.join=[\"8:1\"]", "run.iterations=8",
                                         "gan.shared_init=false", "algorithm.swap_epochs=1000"});
  Trainer trainer(s, data_of(s));
  trainer.fit();
  const std::vector<Event> events = FaultSchedule(s, 5, 8, 3).events();
  ASSERT_EQ(events.size(), 2u);
  ASSERT_EQ(events[1].kind, "joined");
  const int64_t source = events[1].source;
  ASSERT_NE(source, 1);
  BatchedModel& model = *trainer.context().state().models().at("discriminators");
  ASSERT_EQ(model.replicas(), 5);
  EXPECT_EQ(model.replica_weights(1), model.replica_weights(source));
  for (int64_t other : {0, 2, 3, 4})
    EXPECT_EQ(model.replica_weights(1) == model.replica_weights(other), other == source);
  EXPECT_EQ(trainer.context().membership().alive(), (std::vector<int64_t>{0, 1, 2, 3, 4}));
  EXPECT_EQ(trainer.context().world().comm_stats().received(MessageKind::kDiscriminators, 1).messages, 1);
}

TEST(Faults, RejectsImpossibleSchedules) {
  const auto schedule = [](std::vector<std::string> overrides) {
    return [=] { FaultSchedule(settings_of(kRing, overrides), 5, 24, 1); };
  };
  expect_refused({{"twice", schedule({"world.crash=[\"3:1\", \"5:1\"]"}), "is not alive then", ErrorCode::kUsage},
                  {"joins while alive", schedule({"world.crash=[\"9:1\"]", "world.join=[\"10:1\", \"11:1\"]"}),
                   "is already alive", ErrorCode::kUsage},
                  {"nobody at the start", schedule({"world.join=[\"1:0\",\"1:1\",\"1:2\",\"1:3\",\"1:4\"]"}),
                   "at least one", ErrorCode::kUsage},
                  {"no such worker", schedule({"world.crash=[\"3:5\"]"}), "worker from 0 to 4", ErrorCode::kUsage},
                  {"not a pair", schedule({"world.crash=[\"three\"]"}), "\"iteration:worker\"", ErrorCode::kUsage},
                  {"a word", schedule({"world.crash_every=often"}), "auto", ErrorCode::kUsage}});
}

/// Trains with checkpoints at iterations 8, 16 and 24, and keeps the last two.
void leave_checkpoints(const std::string& folder, const Settings& base) {
  Settings s = base;
  s.set_integer("run.checkpoint_every", 8);
  s.set_integer("run.keep_checkpoints", 2);
  train(s, folder);
  ASSERT_EQ(list_checkpoints(folder).size(), 2u) << "only the newest are kept";
}

/// Replaces the first occurrence of `old` in a file by `now`, which has the same length.
void replace_in(const std::string& path, const std::string& old, const std::string& now) {
  ASSERT_EQ(old.size(), now.size());
  std::string bytes = read_text(path);
  const size_t at = bytes.find(old);
  ASSERT_NE(at, std::string::npos) << old;
  std::ofstream(path, std::ios::binary) << bytes.replace(at, old.size(), now);
}

/// Removes the header checksum, as a program that saves the file again would.
void remove_header_checksum(const std::string& path) {
  const std::string bytes = read_text(path), name = ",\"header_checksum\":";
  const size_t at = bytes.find(name);
  ASSERT_NE(at, std::string::npos);
  const size_t length = name.size() + 2 + 16;  // "0123456789abcdef"
  replace_in(path, bytes.substr(at, length), std::string(length, ' '));
}

TEST(Checkpoint, DamagedOnesAreSkipped) {
  const Settings s = settings_of(kRing, {});
  const std::string expected = train(s).weights_hash;
  struct Row {
    std::string name;
    std::function<void(const std::string& path)> damage;
  };
  for (const Row& row : std::vector<Row>{
           {"truncated",
            [](const std::string& path) { std::filesystem::resize_file(path, std::filesystem::file_size(path) / 2); }},
           {"empty", [](const std::string& path) { std::filesystem::resize_file(path, 0); }},
           {"another number in its header",
            [](const std::string& path) {
              const std::string iteration = path.find("000000024") != std::string::npos ? "24" : "16";
              replace_in(path, R"(\"iteration\":)" + iteration, R"(\"iteration\":17)");
            }},
           {"a list for a number, unnoticed by checksums",
            [](const std::string& path) {
              const std::string iteration = path.find("000000024") != std::string::npos ? "24" : "16";
              replace_in(path, R"(\"iteration\":)" + iteration, R"(\"iteration\":[])");
              remove_header_checksum(path);
            }},
           {"without the trainer's seconds",
            [](const std::string& path) {
              replace_in(path, R"(\"seconds_training\":)", R"(\"seconds_straying\":)");
              remove_header_checksum(path);
            }},
           {"a corrupted byte", [](const std::string& path) {
              std::fstream file(path, std::ios::in | std::ios::out | std::ios::binary);
              file.seekp(-5, std::ios::end);
              file.put('\x5a');
            }}}) {
    SCOPED_TRACE(row.name);
    ScratchFolder folder;
    leave_checkpoints(folder.path(), s);
    const std::vector<std::string> all = list_checkpoints(folder.path());
    row.damage(all.back());
    folder.put(".iteration-000000024.safetensors.partial", "what a killed writer leaves");
    Trainer trainer(s, data_of(s));
    trainer.set_checkpoint_folder(folder.path());
    ASSERT_TRUE(trainer.resume());
    EXPECT_EQ(trainer.iteration(), 16);
    EXPECT_EQ(trainer.fit().weights_hash, expected);

    row.damage(list_checkpoints(folder.path()).front());
    row.damage(list_checkpoints(folder.path()).back());
    Trainer none(s, data_of(s));
    none.set_checkpoint_folder(folder.path());
    expect_refused({{"all damaged", [&] { none.resume(); }, "no checkpoint"}});
  }
}

TEST(Checkpoint, LoadsWithoutHeaderChecksum) {
  ScratchFolder folder;
  const Settings s = settings_of(kRing, {});
  leave_checkpoints(folder.path(), s);
  const std::string last = list_checkpoints(folder.path()).back();
  remove_header_checksum(last);
  Trainer trainer(s, data_of(s));
  trainer.resume_from(last);
  EXPECT_EQ(trainer.iteration(), 24);
}

TEST(Checkpoint, StoredNamesDoNotChange) {
  const ScratchFolder folder;
  train(settings_of(kRing, {"run.iterations=5", "run.evaluate_every=5", "generator.ema_decay=0.9"}), folder.path());
  const SafetensorsFile file = SafetensorsFile::open(list_checkpoints(folder.path()).back());
  EXPECT_EQ(file.metadata("kind"), "agon checkpoint");
  EXPECT_TRUE(file.metadata("signature").starts_with("md-gan with 5 workers, batch 5, seed 3; generator "));
  for (const char* tensor : {"generator.weights", "generator.steps", "discriminators.weights",
                             "discriminators.learning_rates", "average of generators.weights"})
    EXPECT_TRUE(file.contains(tensor)) << tensor;
  const nlohmann::json description = file.metadata_json("description");
  for (const char* key : {"/iteration", "/living", "/hosts", "/parts", "/optimisers/generator/moments", "/journal",
                          "/algorithm", "/losses", "/trainer/seconds_training", "/trainer/seconds_evaluating",
                          "/trainer/events", "/trainer/scores", "/trainer/ranked_first", "/trainer/best/worth"})
    EXPECT_TRUE(description.contains(nlohmann::json::json_pointer(key))) << key;
}

/// Trains in a run folder as `agon train --resume` does, and checks the iteration that it resumes from.
Summary resume_run_folder(const std::string& run, const std::vector<std::string>& overrides, int64_t from) {
  const Settings s = settings_of(kRing, overrides);
  Trainer trainer(s, data_of(s));
  trainer.add_observer(std::make_shared<RunFolder>(run, /*resume=*/true));
  trainer.set_checkpoint_folder(checkpoint_folder(run));
  trainer.resume();
  EXPECT_EQ(trainer.iteration(), from);
  return trainer.fit();
}

TEST(Checkpoint, RunFolderRecordsSettingsThatChangeOnResume) {
  const ScratchFolder folder;
  const std::string run = folder / "run";
  resume_run_folder(run, {"run.iterations=12"}, 0);
  resume_run_folder(run, {}, 12);
  EXPECT_EQ(read_text(run + "/metrics.jsonl").find("\"settings\""), std::string::npos);
  resume_run_folder(run, {"algorithm.swap_optimizer_state=reset"}, 24);
  EXPECT_NE(read_text(run + "/metrics.jsonl").find(R"(swap_optimizer_state changed from \"keep\" to \"reset\")"),
            std::string::npos);
}

TEST(Checkpoint, SupersedesLaterOnes) {
  ScratchFolder folder;
  const Settings s = settings_of(kRing, {"run.keep_checkpoints=1", "run.iterations=4"});
  folder.put("iteration-000000009.safetensors", "damaged, and of an iteration yet to come");
  train(s, folder.path());
  const std::vector<std::string> left = list_checkpoints(folder.path());
  ASSERT_EQ(left.size(), 1u);
  EXPECT_NE(left[0].find("000000004"), std::string::npos) << "the good one stays";
}

TEST(Checkpoint, RejectsAnotherRun) {
  ScratchFolder folder;
  const Settings s = settings_of(kRing, {});
  leave_checkpoints(folder.path(), s);
  const auto resume = [&](std::vector<std::string> overrides) {
    return [&folder, overrides] {
      const Settings other = settings_of(kRing, overrides);
      Trainer trainer(other, data_of(other));
      trainer.set_checkpoint_folder(folder.path());
      trainer.resume();
    };
  };
  expect_refused({{"algorithm", resume({"algorithm.name=fl-gan"}), "made for md-gan, but this run has fl-gan"},
                  {"network", resume({"generator.layers=[\"linear 13\", \"relu\", \"linear 2\"]"}),
                   "generator.layers[0] \"linear 13"},
                  {"activation", resume({"generator.layers=[\"linear 12\", \"elu\", \"linear 2\"]"}), "\"elu 12"},
                  {"fewer layers", resume({"generator.layers=[\"linear 12\", \"relu\", \"linear 2\", \"tanh\"]"}),
                   "made for a generator of 3 layers, but this run has generator.layers[3] \"tanh"},
                  {"workers and seed", resume({"world.workers=4", "run.seed=4"}),
                   "it was made for 5 workers and seed 3, but this run has 4 workers and seed 4"}});
  EXPECT_NO_THROW(resume({"algorithm.batch_size=6"})());
  ScratchFolder waiting;  // The feedback that waits in md-gan-async has the size of a batch.
  leave_checkpoints(waiting.path(), settings_of(kRing, {"algorithm.name=md-gan-async"}));
  const auto resume_async = [&] {
    const Settings other = settings_of(kRing, {"algorithm.name=md-gan-async", "algorithm.batch_size=6"});
    Trainer trainer(other, data_of(other));
    trainer.set_checkpoint_folder(waiting.path());
    trainer.resume();
  };
  expect_refused({{"batch", resume_async, "it was made for batch 5, but this run has batch 6"}});
  ScratchFolder empty;
  Trainer trainer(s, data_of(s));
  trainer.set_checkpoint_folder(empty / "not there");
  EXPECT_FALSE(trainer.resume());
}

TEST(Checkpoint, ResumesWithAnotherOptimizer) {
  ScratchFolder folder;
  const Settings s = settings_of(kRing, {});
  leave_checkpoints(folder.path(), s);
  const auto resumed = [&](std::vector<std::string> overrides) {
    const Settings now = settings_of(kRing, std::move(overrides));
    auto trainer = std::make_unique<Trainer>(now, data_of(now));
    trainer->set_checkpoint_folder(folder.path());
    EXPECT_TRUE(trainer->resume());
    return trainer;
  };
  const auto generator = [](const std::unique_ptr<Trainer>& trainer) -> const BatchedModel& {
    return dynamic_cast<Algorithm&>(trainer->algorithm()).eval_generators().batched();
  };
  const auto same = resumed({}), slower = resumed({"generator.learning_rate=1e-5"}),
             other = resumed({"generator.optimizer=rmsprop", "run.iterations=30"});
  EXPECT_EQ(generator(slower).optimizer().learning_rates().front(), 1e-5f);
  EXPECT_EQ(generator(slower).optimizer().step_counts(), generator(same).optimizer().step_counts());
  EXPECT_GT(generator(same).optimizer().step_counts().front(), 0);
  EXPECT_EQ(generator(other).optimizer().step_counts().front(), 0) << "RMSprop must not reuse Adam's state";
  other->fit();
  for (const float value : everything(other->context())) ASSERT_TRUE(std::isfinite(value));
  expect_refused({{"average", [&] { resumed({"generator.ema_decay=0.9"}); }, "has no average of generators"}});
}

TEST(Penalty, CanBeLazy) {
  const auto after = [](int iterations, const std::string& penalty) {
    const std::string until = fmt::format("run.iterations={}", iterations);
    return train(settings_of(kRing, {until, "discriminator.penalty=" + penalty, "discriminator.penalty_every=3"}))
        .weights_hash;
  };
  EXPECT_EQ(after(2, "r1"), after(2, "none"));
  EXPECT_NE(after(4, "r1"), after(4, "none"));
}

TEST(Training, EveryRankMayAskForTheGenerator_processes) {
  const Settings settings = settings_of(kRing, {"run.iterations=2", "run.device=cpu"});
  const DataSource data = data_of(settings);
  Trainer alone(settings, data);
  alone.fit();
  run_as_processes(2, [&](std::shared_ptr<Communicator> processes) {
    Trainer trainer(settings, data, processes);
    trainer.fit();
    const Generator generator = trainer.generator();
    if (processes->rank() == 0) {
      EXPECT_EQ(generator.weights().weights, alone.generator().weights().weights);
    }
  });
}

TEST(Training, SendsTheBytesThatCommStatsCounts_processes) {
  for (const auto& [batches, feedback] : {std::pair{"none", "none"}, {"bf16", "bf16"}, {"int8", "top-k"}}) {
    SCOPED_TRACE(feedback);
    // A single batch would be sent once but counted twice.
    const Settings settings =
        settings_of(kStrokes, {"algorithm.kappa=2", "algorithm.batch_size=10", "run.iterations=8", "run.device=cpu",
                               fmt::format("algorithm.compress_batches={}", batches),
                               fmt::format("algorithm.compress_feedback={}", feedback)});
    const DataSource data = data_of(settings, 60);
    CommStats counted;
    std::vector<std::vector<std::byte>> sent;
    const auto fit = [&](std::shared_ptr<Communicator> processes) {
      const Summary summary = Trainer(settings, data, processes).fit();
      if (processes->rank() == 0) counted = summary.comm_stats;
    };
    run_as_processes(4, fit, &sent);
    EXPECT_GT(counted.total(MessageKind::kDiscriminators).bytes, 0);
    const auto expected = static_cast<double>(counted.total().bytes);
    double bytes = 0;
    for (const std::vector<std::byte>& message : sent) bytes += static_cast<double>(message.size());
    EXPECT_GE(bytes, expected);
    EXPECT_LE(bytes, 1.02 * expected + static_cast<double>(settings.to_toml().size())) << "the settings are sent once";
  }
}

TEST(Training, InitFromIsNotReappliedOnResume) {
  ScratchFolder folder;
  const std::string file = folder / "trained.safetensors";
  const Settings first = settings_of(kRing, {"run.iterations=3"});
  Trainer trained(first, data_of(first));
  trained.fit();
  trained.generator().save(file);
  const std::string start = "generator.init_from=" + file;
  const Settings still = settings_of(kRing, {"run.iterations=3", start, "generator.learning_rate=0"});
  Trainer next(still, data_of(still));
  next.fit();
  EXPECT_EQ(next.algorithm().generator_weights(0).weights, trained.algorithm().generator_weights(0).weights);
  const Settings s = settings_of(kRing, {"run.iterations=3", start});
  const std::string hash = train(s, folder / "checkpoints").weights_hash;
  std::filesystem::remove(file);
  Trainer resumed(s, data_of(s));
  resumed.set_checkpoint_folder(folder / "checkpoints");
  ASSERT_TRUE(resumed.resume());
  EXPECT_EQ(resumed.fit().weights_hash, hash);
  expect_refused({{"no file", [&] { train(s); }, "trained.safetensors", ErrorCode::kData}});
}

TEST(Training, RejectsImpossibleEvaluationEarly) {
  const auto opens = [](const std::string& setting, int64_t images) {
    return [=] {
      const Settings s = settings_of(kStrokes, {"world.workers=1", "algorithm.batch_size=1", "run.evaluate_every=9",
                                                "eval.extractor=auto", setting});
      Trainer(s, DataSource{data_of(s, images).train}).open_input_files(false);
    };
  };
  expect_refused({{"samples", opens("eval.samples=1", 20), "eval.samples", ErrorCode::kUsage},
                  {"images", opens("eval.samples=20", 1), "at least 2 real images", ErrorCode::kData}});
}

TEST(Training, DivergenceIsAnErrorAndLeavesNoCheckpoint) {
  for (const char* name : {"md-gan", "local"}) {
    ScratchFolder folder;
    const Settings s = settings_of(kRing, {fmt::format("algorithm.name={}", name), "discriminator.optimizer=sgd",
                                           "discriminator.learning_rate=1000", "gan.loss=least-squares",
                                           "run.checkpoint_every=1", "run.log_every=0"});
    expect_refused({{name, [&] { train(s, folder.path()); }, "NaN or infinite", ErrorCode::kRun}});
    for (const std::string& path : list_checkpoints(folder.path())) {
      Trainer trainer(s, data_of(s));
      trainer.set_checkpoint_folder(folder.path());
      ASSERT_TRUE(trainer.resume());
      for (float value : everything(trainer.context())) ASSERT_TRUE(std::isfinite(value)) << path;
    }
  }
}

TEST(Training, WarnsOnceIfTheDiscriminatorLossExplodesButStaysFinite) {
  const auto warnings = [](const std::string& rate) {
    testing::internal::CaptureStderr();
    train(settings_of(kRing, {"discriminator.learning_rate=" + rate, "run.log_every=1"}));
    const std::string log = testing::internal::GetCapturedStderr();
    return std::ranges::count(log, '\n') * (log.find("loss has exploded from 1.") != std::string::npos);
  };
  EXPECT_EQ(warnings("1e-3"), 0);
  EXPECT_EQ(warnings("10"), 1);
}

TEST(Training, RejectsTestSamplesOfAnotherSize) {
  const Settings s = settings_of(kStrokes, {});
  DataSource data = data_of(s);
  data.test = Dataset::placeholder("others", {32, 32, 1}, /*floats=*/false);
  expect_refused({{"size", [&] { Trainer(s, data); }, "expected test samples of 1 x 28 x 28"}});
}

TEST(Training, RejectsInvalidSettings) {
  const auto usage = ErrorCode::kUsage;
  expect_refused(
      {{"k > N", start(kRing, {"algorithm.kappa=6"}), "at most the number of discriminators, 5", usage},
       {"k = 0", start(kRing, {"algorithm.kappa=0"}), "algorithm.kappa", usage},
       {"b > every shard", start(kRing, {"algorithm.batch_size=41"}), "largest of the 5 shards has 40", usage},
       {"standalone of many", start(kRing, {"algorithm.name=standalone", "world.workers=5"}), "world.workers is 5",
        usage},
       {"unknown algorithm", start(kRing, {"algorithm.name=mdgan"}), "did you mean \"md-gan\"", usage},
       {"unknown loss", start(kRing, {"gan.loss=l2"}), "gan.loss", usage},
       {"generator of another shape", start(kRing, {"generator.layers=[\"linear 3\"]"}), "the data are 2 features",
        usage},
       {"discriminator without heads", start(kStrokes, {"discriminator.layers=[\"flatten\", \"linear 2\"]"}),
        "expected 11 (real/fake and 10 classes)", usage},
       {"L", start(kRing, {"algorithm.local_steps=0"}), "algorithm.local_steps", usage},
       {"rate", start(kRing, {"generator.learning_rate=1e6"}), "generator.learning_rate", usage},
       {"iterations", start(kRing, {"run.iterations=1000000000"}), "expected at most 999999999", usage},
       {"device", start(kRing, {"run.device=tpu"}), "unknown device", usage}});
}

}  // namespace training_test
}  // namespace agon
