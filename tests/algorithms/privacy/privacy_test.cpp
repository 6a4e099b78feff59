// Inspects every message between processes (threads, here): none may contain real images or labels, and their size must
// match CommStats. Also tests what DP-SGD hides, and its accounting.
#include <fmt/ranges.h>
#include <Eigen/Dense>
#include <cmath>
#include <cstring>
#include <unordered_map>

#include "algorithms/checkpoint/checkpoint_files.h"
#include "algorithms/core/algorithm.h"
#include "algorithms/core/context.h"
#include "algorithms/core/discriminators.h"
#include "algorithms/presets/auto_config.h"
#include "engine/comm/threads.h"
#include "engine/io/files.h"
#include "tests/support/training.h"

namespace agon::training {
namespace privacy_test {

using Bytes = std::vector<std::byte>;

constexpr int64_t kImages = 60, kSide = 28, kPixels = kSide * kSide;
constexpr int32_t kLabel = 7;

/// Returns noise images in which every short run of pixels is unique, nearly all with the same label.
DataSource canaries() {
  const auto pixels = std::make_shared<std::vector<uint8_t>>(kImages * kPixels);
  HostRandom random(99, RandomStream::kSampling, 0, 0);
  for (uint8_t& pixel : *pixels) pixel = static_cast<uint8_t>(random.randint(256));
  DatasetContents contents{.name = "canaries",
                           .count = kImages,
                           .channels = 1,
                           .height = kSide,
                           .width = kSide,
                           .images = pixels->data(),
                           .labels = std::vector<int32_t>(kImages, kLabel),
                           .storage = pixels};
  contents.labels.back() = 9;  // so that there are ten classes
  return {.train = Dataset(std::move(contents))};
}

/// Detects real data in a message: eight consecutive pixels, as bytes or as normalized floats, or ten consecutive real
/// labels (generated labels vary).
class Detector {
 public:
  explicit Detector(const Dataset& data) {
    for (int64_t at = 0; at + kRow <= data.count() * kPixels; ++at) {
      const uint8_t* const row = data.images() + at;
      add(row, kRow);
      add(as_floats(row, kRow).data(), kRow * sizeof(float));
    }
    add(std::vector<int32_t>(kLabels, kLabel).data(), kLabels * sizeof(int32_t));
  }
  static std::vector<float> as_floats(const uint8_t* pixels, int64_t count) {
    std::vector<float> values;
    for (int64_t i = 0; i < count; ++i) values.push_back(std::fma(static_cast<float>(pixels[i]), 2.f / 255.f, -1.f));
    return values;
  }
  bool finds(const Bytes& message) const {
    const std::string_view text(reinterpret_cast<const char*>(message.data()), message.size());
    for (size_t at = 0; at + kHead <= text.size(); ++at) {
      const auto [begin, end] = pieces_.equal_range(head(text.data() + at));
      for (auto piece = begin; piece != end; ++piece)
        if (text.substr(at).starts_with(piece->second)) return true;
    }
    return false;
  }

 private:
  static constexpr int64_t kRow = 8, kLabels = 10;
  static constexpr size_t kHead = sizeof(uint64_t);  // length of the lookup key
  static uint64_t head(const void* from) {
    uint64_t word;
    std::memcpy(&word, from, kHead);
    return word;
  }
  void add(const void* from, size_t bytes) {
    pieces_.emplace(head(from), std::string(static_cast<const char*>(from), bytes));
  }

  std::unordered_multimap<uint64_t, std::string> pieces_;
};

template <class T>
Bytes bytes_of(const T* values, size_t count) {
  const auto* const data = reinterpret_cast<const std::byte*>(values);
  return Bytes(data, data + count * sizeof(T));
}

/// Trains with three workers and a server, each in its own thread, and records all messages in `sent`.
Summary train_distributed(const Settings& settings, const DataSource& data, std::vector<Bytes>& sent) {
  Summary summary;
  const auto train = [&](std::shared_ptr<Communicator> processes) {
    Trainer trainer(settings, data, processes);
    const Summary mine = trainer.fit();
    if (processes->rank() == 0) summary = mine;
  };
  run_as_processes(4, train, &sent);
  return summary;
}

/// Returns settings under which `algorithm` sends every kind of message within eight iterations.
Settings settings_for(const std::string& algorithm) {
  Settings settings = settings_of(
      kStrokes, {"algorithm.name=" + algorithm, "run.iterations=8", "algorithm.batch_size=10", "run.device=cpu"});
  if (settings.has("algorithm.round_iterations")) settings.set_integer("algorithm.round_iterations", 3);
  if (settings.has("algorithm.warm_start")) settings.set_integer("algorithm.warm_start", 2);
  return settings;
}

TEST(DpSgd, TheDetectorFindsRealData) {
  const DataSource data = canaries();
  const Detector detector(data.train);
  const uint8_t* const image = data.train.images() + 5 * kPixels;
  const std::vector<float> values = Detector::as_floats(image, kPixels);
  Bytes hidden(3 + 4 * 100);
  std::memcpy(hidden.data() + 3, values.data() + 300, 4 * 100);
  EXPECT_TRUE(detector.finds(hidden));
  EXPECT_TRUE(detector.finds(bytes_of(image, kPixels)));
  EXPECT_TRUE(detector.finds(bytes_of(data.train.labels().data(), 12)));
  const std::vector<float> others(kPixels, 0.25f);
  EXPECT_FALSE(detector.finds(bytes_of(others.data(), others.size())));
  // The detector must also recognize a batch as the engine samples it.
  TrainContext context(settings_for("local"), data);
  BatchBuffer batch(context.device(), 3, 10, context.shards().shape(), true);
  context.world().next_iteration();
  context.shards().sample(context.rng().worker_key(RandomStream::kSamples), 1, batch.view(3));
  std::vector<float> drawn(kPixels * 30);
  context.device()->download(drawn.data(), batch.view(3).x.data, drawn.size() * sizeof(float));
  EXPECT_TRUE(detector.finds(bytes_of(drawn.data(), drawn.size())));
}

TEST(DpSgd, NoRealImageOrLabelEntersAMessage) {
  const DataSource data = canaries();
  const Detector detector(data.train);
  int algorithms = 0;
  for (const auto& [name, kind] : algorithm_kinds()) {
    if (name == "standalone") continue;
    SCOPED_TRACE(name);
    ++algorithms;
    std::vector<Bytes> sent;
    Settings settings = settings_for(name);
    // The fakes of dp-gan have the worker's own classes, and the detector would take ten such labels for real ones.
    if (name == "dp-gan") settings.set_integer("algorithm.batch_size", 9);
    const Summary summary = train_distributed(settings, data, sent);
    EXPECT_EQ(summary.iterations, 8);
    EXPECT_FALSE(sent.empty());
    for (const Bytes& message : sent) ASSERT_FALSE(detector.finds(message)) << message.size() << " bytes";
    // Only the server sends labels: those of its generated samples.
    for (int64_t worker = 0; worker < 10; ++worker)
      EXPECT_EQ(summary.comm_stats.sent(MessageKind::kLabels, worker), Traffic{});
  }
  EXPECT_GE(algorithms, 8);
}

Settings private_settings(const std::string& algorithm, std::vector<std::string> more = {}) {
  for (const char* setting : {"discriminator.layers=[\"flatten\", \"linear 64\", \"leaky_relu 0.2\", \"linear heads\"]",
                              "privacy.noise_multiplier=1", "privacy.max_grad_norm=1", "privacy.delta=1e-5"})
    more.insert(more.begin(), setting);
  Settings settings = settings_for(algorithm);
  for (const std::string& setting : more) settings.set(setting);
  return settings;
}

/// The discriminator's loss on real images would leak information about them.
TEST(DpSgd, DoesNotLogTheLossOnRealImages) {
  struct Log : Observer {
    void on_log(const LogRecord& record) override { loss = record.losses.discriminator.value(); }
    double loss = 0;
  };
  const DataSource data = canaries();
  const std::vector<uint8_t> white(kImages * kPixels, 255);
  const DataSource others{Dataset({.name = "white",
                                   .count = kImages,
                                   .channels = 1,
                                   .height = kSide,
                                   .width = kSide,
                                   .images = white.data(),
                                   .labels = data.train.labels()})};
  const auto first_loss = [](const DataSource& of, const char* noise) {
    Trainer trainer(private_settings("md-gan", {"run.iterations=1", noise}), of);
    const auto log = std::make_shared<Log>();
    trainer.add_observer(log);
    trainer.fit();
    return log->loss;
  };
  EXPECT_NEAR(first_loss(data, "privacy.noise_multiplier=1"), first_loss(others, "privacy.noise_multiplier=1"), 1e-5);
  EXPECT_GT(std::abs(first_loss(data, "privacy.noise_multiplier=0") - first_loss(others, "privacy.noise_multiplier=0")),
            1e-3);
}

/// Returns how many images a discriminator gradient reveals. The first layer's weight gradient is a sum of outer
/// products x_i delta_i^T, so its column space contains the images of the batch and no others.
int64_t recognized(const Bytes& gradient, const Dataset& data) {
  constexpr int64_t kUnits = 64;
  using Matrix = Eigen::Matrix<float, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>;
  const Matrix weights = Eigen::Map<const Matrix>(reinterpret_cast<const float*>(gradient.data()), kPixels, kUnits);
  Eigen::ColPivHouseholderQR<Eigen::MatrixXf> factors(weights);
  factors.setThreshold(1e-4f);
  const Eigen::MatrixXf columns =
      factors.householderQ() * Eigen::MatrixXf::Identity(kPixels, std::max<int64_t>(1, factors.rank()));
  int64_t count = 0;
  for (int64_t i = 0; i < data.count(); ++i) {
    const std::vector<float> values = Detector::as_floats(data.images() + i * kPixels, kPixels);
    const Eigen::Map<const Eigen::VectorXf> x(values.data(), kPixels);
    count += (columns.transpose() * x).squaredNorm() > 0.9f * x.squaredNorm();
  }
  return count;
}

TEST(DpSgd, NoiseHidesTheSamplesOfAGradient) {
  const DataSource data = canaries();
  for (const bool hidden : {false, true}) {
    const Settings settings = private_settings(
        "all-reduce", {"run.iterations=1", hidden ? "privacy.noise_multiplier=1" : "privacy.noise_multiplier=0"});
    std::vector<Bytes> sent;
    train_distributed(settings, data, sent);
    int64_t max = 0, gradients = 0;
    for (const Bytes& message : sent) {
      if (message.size() != (kPixels * 64 + 64 + 64 * 11 + 11) * sizeof(float)) continue;
      ++gradients, max = std::max(max, recognized(message, data.train));
    }
    EXPECT_GE(gradients, 2);
    if (hidden)
      EXPECT_EQ(max, 0);
    else
      EXPECT_GE(max, 10) << "without noise, the whole batch can be recovered";
  }
}

TEST(DpSgd, EveryAlgorithmIsAccountedOrRejected) {
  const DataSource data = canaries();
  const std::string message_part = "outside of the discriminators' steps";
  const std::map<std::string, std::string> refused = {
      {"lipizzaner", message_part}, {"fegan", message_part}, {"cyclic", "which DP-SGD does not protect"}};
  const Settings projection = private_settings(
      "ua-gan",
      {"discriminator.layers=[\"flatten\", \"linear 64\", \"leaky_relu 0.2\", \"linear heads\", \"projection\"]"});
  expect_refused({{"ua-gan with a projection discriminator", [&] { Trainer(projection, data).fit(); }, message_part,
                   ErrorCode::kUsage}});
  for (const auto& [name, kind] : algorithm_kinds()) {
    if (name == "standalone" || name == "dp-merf" || name == "dp-gan") continue;  // for these, see TargetEpsilon
    SCOPED_TRACE(name);
    const Settings settings = private_settings(name);
    if (refused.contains(name)) {
      expect_refused({{name, [&] { Trainer(settings, data); }, refused.at(name), ErrorCode::kUsage}});
      continue;
    }
    const Summary summary = Trainer(settings, data).fit();
    EXPECT_EQ(plan(settings, shape_of(data))["privacy"]["epsilon"], summary.privacy->epsilon);
    const int64_t m = kImages / settings.integer("world.workers");
    ASSERT_TRUE(summary.privacy);
    // In md-gan-async the fastest worker counts, and each has started one more turn than it has sent feedback.
    const Accountant accountant(10. / static_cast<double>(m), 1);
    const int64_t L = settings.integer("algorithm.local_steps");
    EXPECT_LE(summary.privacy->epsilon, accountant.epsilon(L * (name == "md-gan-async" ? 9 : 8), 1e-5));
    EXPECT_GE(summary.privacy->epsilon, accountant.epsilon(L * (name == "md-gan-async" ? 3 : 8), 1e-5));
    EXPECT_EQ(summary.to_json()["privacy"]["delta"], 1e-5);
  }
}

TEST(DpSgd, IsPlannedForTheSmallestShard) {
  const DataSource data = canaries();
  double equal = 0;
  for (const std::string kind : {"iid", "quantity", "dirichlet", "skew"}) {
    SCOPED_TRACE(kind);
    const Settings settings =
        private_settings("md-gan", {"data.partition=" + kind, kind == "skew" ? "data.skew=20" : "data.alpha=10"});
    const double epsilon = plan(settings, shape_of(data))["privacy"]["epsilon"];
    EXPECT_EQ(epsilon, Trainer(settings, data).fit().privacy->epsilon);
    if (kind == "iid") equal = epsilon;
    EXPECT_GE(epsilon, kind == "quantity" ? 1.1 * equal : equal);
  }
}

TEST(DpSgd, RejectsUnsupportedSettings) {
  const DataSource data = canaries();
  std::vector<BadInput> bad;
  const auto rejects = [&](const std::string& setting, const std::string& expected) {
    bad.push_back(
        {setting, [=, &data] { Trainer(private_settings("md-gan", {setting}), data); }, expected, ErrorCode::kUsage});
  };
  rejects("privacy.max_grad_norm=0", "privacy.noise_multiplier needs privacy.max_grad_norm");
  rejects("privacy.delta=0", "privacy.noise_multiplier needs privacy.delta");
  rejects("run.precision=bf16", "run.precision is \"bf16\"");
  rejects("data.partition=diet", "gives a sample to several workers");
  rejects("discriminator.layers=[\"flatten\", \"linear 8\", \"batch_norm\", \"linear heads\"]",
          "discriminator.layers[2] \"batch_norm\" mixes the samples");
  rejects(
      "discriminator.layers=[\"flatten\", {layer=\"minibatch_discrimination\", kernels=3, dims=2}, \"linear heads\"]",
      "discriminator.layers[1] \"minibatch_discrimination\" mixes the samples");
  expect_refused(bad);
}

TEST(DpSgd, ReplayedIterationsCountAgainWithFreshNoise) {
  const DataSource data = canaries();
  const ScratchFolder folder;
  const Settings settings = private_settings("md-gan", {"run.checkpoint_every=3", "run.keep_checkpoints=9"});
  const auto run = [&] {
    Trainer trainer(settings, data);
    trainer.set_checkpoint_folder(folder.path());
    trainer.resume();
    return trainer.fit();
  };
  const Accountant accountant(0.5, 1);
  const Summary whole = run();
  EXPECT_EQ(whole.privacy->epsilon, accountant.epsilon(8, 1e-5));
  EXPECT_EQ(run().privacy->epsilon, whole.privacy->epsilon) << "resuming a finished run takes no steps";
  for (const int64_t steps : {10, 12}) {  // simulates a kill before the last checkpoint
    std::filesystem::remove(list_checkpoints(folder.path()).back());
    const Summary again = run();
    EXPECT_EQ(again.privacy->epsilon, accountant.epsilon(steps, 1e-5));
    EXPECT_NE(again.weights_hash, whole.weights_hash);
  }
  const std::string charged = folder / "charged-iterations";
  for (const std::string& damaged : {std::string(), std::string(2, '\0'), std::string("7"), std::string("12x")}) {
    write_atomically(charged, damaged);
    expect_refused({{"'" + damaged + "'", run, "charged-iterations is damaged"}});
  }
  std::filesystem::remove(charged);
  expect_refused({{"nothing", run, "charged-iterations is missing"}});
}

/// The spent budget is valid only for the parameters with which it was spent.
TEST(DpSgd, RejectsResumeWithOtherParameters) {
  const DataSource data = canaries();
  const ScratchFolder folder;
  const auto train = [&](const std::vector<std::string>& more, bool dies = false) {
    std::vector<std::string> all = {"run.checkpoint_every=3"};
    all.insert(all.end(), more.begin(), more.end());
    Trainer trainer(private_settings("md-gan", all), data);
    trainer.set_checkpoint_folder(folder.path());
    trainer.resume();
    const std::atomic<bool> stop{dies};
    return trainer.fit(stop);
  };
  train({"privacy.noise_multiplier=0.5"});
  expect_refused({{"noise", [&] { train({"privacy.noise_multiplier=2"}); }, "privacy.noise_multiplier 0.5 in 1 steps",
                   ErrorCode::kData},
                  {"no noise", [&] { train({"privacy.noise_multiplier=0"}); },
                   "this run has no privacy.noise_multiplier", ErrorCode::kData},
                  {"partition",
                   [&] {
                     train({"privacy.noise_multiplier=0.5", "data.partition=dirichlet", "data.alpha=100"});
                   },
                   "data.partition=\"dirichlet\"", ErrorCode::kData},
                  {"steps",
                   [&] {
                     train({"privacy.noise_multiplier=0.5", "algorithm.local_steps=2"});
                   },
                   "in 2 steps", ErrorCode::kData}});
  for (const std::string& path : list_checkpoints(folder.path()))
    std::filesystem::remove(path);  // simulates a kill before the first checkpoint
  expect_refused({{"before a checkpoint", [&] { train({"privacy.noise_multiplier=2"}); },
                   "iterations with privacy.noise_multiplier 0.5", ErrorCode::kUsage}});
}

Settings target_settings(const std::string& algorithm, std::vector<std::string> more = {}) {
  more.insert(more.begin(),
              {"privacy.noise_multiplier=0", "privacy.max_grad_norm=0", "privacy.delta=0", "privacy.epsilon=2"});
  return private_settings(algorithm, more);
}

TEST(TargetEpsilon, IsSpentButNotExceededByAnyAlgorithm) {
  const DataSource data = canaries();
  for (const auto& [name, kind] : algorithm_kinds()) {
    if (name == "standalone" || name == "lipizzaner" || name == "fegan" || name == "cyclic") continue;
    SCOPED_TRACE(name);
    const Summary summary = Trainer(target_settings(name), data).fit();
    EXPECT_EQ(summary.iterations, 8);
    EXPECT_EQ(summary.privacy->delta, 1e-5);
    EXPECT_LE(summary.privacy->epsilon, 2);
    EXPECT_GT(summary.privacy->epsilon, name == "md-gan-async" ? 1.5 : 1.98);
  }
}

TEST(TargetEpsilon, ComposesTheReleaseAndDpSgdLikeDpAccounting) {
  const Summary summary =
      Trainer(private_settings("dp-gan", {"privacy.embedding_noise_multiplier=2", "algorithm.local_steps=3"}),
              canaries())
          .fit();
  EXPECT_NEAR(summary.privacy->epsilon, 17.00896 * 1.005, 17.00896 * 0.005);
  EXPECT_EQ(summary.to_json()["privacy"]["mechanisms"], R"([
    {"name": "embedding", "sample_rate": 1, "noise_multiplier": 2, "replace_sensitivity": 1.761, "steps": 1},
    {"name": "dp-sgd", "sample_rate": 0.5, "noise_multiplier": 1, "replace_sensitivity": 2, "steps": 24}])"_json);
}

TEST(TargetEpsilon, EndsARunWhoseIterationsWereReplayed) {
  const DataSource data = canaries();
  const ScratchFolder folder;
  const auto run = [&](int64_t stop_after) {
    struct Stopper : Observer {
      void on_log(const LogRecord& record) override { stop = record.iteration == last; }
      int64_t last = 0;
      std::atomic<bool> stop = false;
    };
    Trainer trainer(target_settings("md-gan", {"run.checkpoint_every=2", "run.log_every=1"}), data);
    trainer.set_checkpoint_folder(folder.path());
    trainer.resume();
    const auto stopper = std::make_shared<Stopper>();
    stopper->last = stop_after;
    trainer.add_observer(stopper);
    return trainer.fit(stopper->stop);
  };
  EXPECT_TRUE(run(4).interrupted);
  std::filesystem::remove(list_checkpoints(folder.path()).back());  // iterations 3 and 4 will run twice
  for (int attempt = 0; attempt < 2; ++attempt) {
    const Summary summary = run(0);
    EXPECT_EQ(summary.iterations, 6);
    EXPECT_TRUE(summary.budget_spent && !summary.interrupted);
    EXPECT_NEAR(summary.privacy->epsilon, 1.99, 0.01);
  }
}

TEST(TargetEpsilon, SelectsNoGeneratorByRealImages) {
  const auto has_best = [](Settings settings) {
    for (const char* key : {"run.evaluate_every=4", "eval.extractor=random", "eval.samples=100"}) settings.set(key);
    return Trainer(settings, data_of(settings)).fit().best != nullptr;
  };
  EXPECT_TRUE(has_best(settings_for("dp-merf")));
  EXPECT_FALSE(has_best(target_settings("dp-merf")));
}

TEST(TargetEpsilon, RejectsBadInputBeforeAnythingIsSpent) {
  const DataSource data = canaries();
  std::vector<BadInput> bad;
  const auto rejects = [&](const std::vector<std::string>& keys, const std::string& expected) {
    bad.push_back(
        {keys.front(), [=, &data] { Trainer(target_settings("dp-gan", keys), data); }, expected, ErrorCode::kUsage});
  };
  rejects({"privacy.epsilon=0.001"}, "cannot be reached");
  rejects({"privacy.epsilon=-1"}, "privacy.epsilon");
  rejects({"privacy.delta=0.02"}, "expected less than 1 / 60 (the number of samples)");
  rejects({"privacy.embedding_noise_multiplier=0.5"}, "cannot be reached");
  rejects({"privacy.noise_multiplier=1"},
          "privacy.epsilon is 2, but 8 iterations with privacy.noise_multiplier = 1 would spend");
  rejects({R"(discriminator.layers=["flatten", "linear 8", "batch_norm", "linear heads"])"}, "mixes the samples");
  bad.push_back({"uncalibrated", [&] { TrainContext(target_settings("md-gan"), data); }, "call auto_config()",
                 ErrorCode::kUsage});
  expect_refused(bad);
}

/// Counts the steps that it permits.
struct CountingGuard : BudgetGuard {
  void spend(int64_t, const GaussianMechanism&) override { ++steps; }
  int steps = 0;
};

TEST(BudgetGuard, FollowsTheDataIntoEveryTrainer) {
  Site site = make_site("a", {canaries().train});
  const auto guard = std::make_shared<CountingGuard>();
  site.budget = guard;
  const DataSource data = sites_data_source({site}, nullptr);
  for (const int total : {8, 16}) {
    Trainer(private_settings("md-gan", {}), data).fit();
    EXPECT_EQ(guard->steps, total);
  }
  const TrainContext context(private_settings("md-gan", {}), data);
  expect_refused(
      {{"no privacy", [&] { Trainer(settings_for("md-gan"), data); }, "have a privacy budget", ErrorCode::kUsage},
       {"no guard",
        [&] { PrivacyEngine::make(context.settings(), context.gan().privacy_setup(), context.device(), nullptr); },
        "expected a budget guard", ErrorCode::kUsage}});
}

TEST(BudgetGuard, StopsALoopOfYourOwnAtTheTarget) {
  const DataSource data = canaries();
  TrainContext context(Trainer(target_settings("md-gan"), data).settings(), data);
  Discriminators D(context);
  for (int step = 0; step < 8; ++step) D.step(0);
  expect_refused({{"the ninth step", [&] { D.step(0); }, "would exceed privacy.epsilon = 2", ErrorCode::kRun}});
}

TEST(DpSgd, AWorkerThatWasAheadDoesNotReadItsSamplesAgain) {
  Site site = make_site("a", {canaries().train});
  const auto guard = std::make_shared<CountingGuard>();
  site.budget = guard;
  TrainContext context(private_settings("md-gan", {}), sites_data_source({site}, nullptr));
  Discriminators D(context);
  const auto has_gradient = [&] {
    std::vector<float> g;
    D.step(0, [&](BatchedModel& m) { g = to_host<float>(m.device(), m.gradients().data, m.network().parameters()); });
    return std::ranges::any_of(g, [](float value) { return value != 0; });
  };
  for (int step = 0; step < 5; ++step) EXPECT_TRUE(has_gradient());
  context.privacy()->steps() = {3};  // as after a failure, when rank 0 was two steps behind
  for (const bool expected : {false, false, true}) EXPECT_EQ(has_gradient(), expected);
  EXPECT_EQ(guard->steps, 6);
}

TEST(DpSgd, WorkersSendOnlyReleasableMemory) {
  const DataSource data = canaries();
  for (const bool declares : {false, true}) {
    std::atomic<int> refusals = 0;
    const auto send = [&](std::shared_ptr<Communicator> processes) {
      TrainContext context(private_settings("md-gan", {"world.ranks=[1, 1, 1]"}), data, processes);
      const TensorBuffer own(context.device(), 3, 2, {}), received(context.device(), 3, 2, {});
      if (declares) context.state().declare_releasable(own);
      if (!declares && context.world().is_server()) return;  // Nothing will arrive.
      try {
        context.world().gather(own, received);
      } catch (const Error& error) {
        refusals += std::string(error.what()).find("not releasable") != std::string::npos;
      }
    };
    run_as_processes(2, send);
    EXPECT_EQ(refusals, declares ? 0 : 1);
  }
}

TEST(P2PBatch, SendsTheBytesThatCommStatsCounts) {
  for (const std::vector<std::string>& options : std::vector<std::vector<std::string>>{
           {},
           {"algorithm.compress_batches=bf16", "algorithm.compress_feedback=bf16"},
           {"algorithm.compress_batches=int8", "algorithm.compress_feedback=top-k"}}) {
    SCOPED_TRACE(fmt::format("{}", fmt::join(options, " ")));
    std::vector<Bytes> sent;
    Settings settings = settings_for("md-gan");
    settings.set("algorithm.kappa=2");  // a single batch would be sent once but counted twice
    for (const std::string& option : options) settings.set(option);
    const Summary summary = train_distributed(settings, canaries(), sent);
    EXPECT_GT(summary.comm_stats.total(MessageKind::kDiscriminators).bytes, 0);
    const auto comm_stats = static_cast<double>(summary.comm_stats.total().bytes);
    double bytes = 0;
    for (const Bytes& message : sent) bytes += static_cast<double>(message.size());
    EXPECT_GE(bytes, comm_stats);
    EXPECT_LE(bytes, 1.02 * comm_stats + static_cast<double>(settings.to_toml().size()))
        << "the settings are sent once";
  }
}

}  // namespace privacy_test
}  // namespace agon::training
