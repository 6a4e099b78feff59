// Presets: every built-in one resolves and can be planned, and says what its name says; files may extend them.
#include "algorithms/presets/presets.h"

#include <gtest/gtest.h>

#include <filesystem>
#include <nlohmann/json.hpp>

#include "algorithms/federated/scheduling.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "tests/support/folders.h"
#include "tests/support/refused.h"

namespace agon {
namespace {

DataShape shape_of(const std::string& data) {
  if (data == "cifar10") return {.sample = {32, 32, 3}, .classes = 10, .count = 50000};
  if (data == "celeba") return {.sample = {128, 128, 3}, .classes = 0, .count = 192599};
  if (data == "celeba64") return {.sample = {64, 64, 3}, .classes = 0, .count = 192599};
  if (data == "cifar10-64") return {.sample = {64, 64, 3}, .classes = 10, .count = 50000};
  if (data == "chest-xray-64") return {.sample = {64, 64, 1}, .classes = 3, .count = 1012};
  if (data == "ring") return {.sample = {1, 1, 2}, .classes = 8, .count = 20000};
  return {.sample = {28, 28, 1}, .classes = 10, .count = 60000};
}

TEST(Presets, EveryFileIsCompiledIn) {
  size_t files = 0;
  for (const auto& entry : std::filesystem::directory_iterator(source_folder() + "/algorithms/presets"))
    if (entry.path().extension() == ".toml") {
      ++files;
      EXPECT_NO_THROW(preset(entry.path().stem().string()));
    }
  EXPECT_EQ(files, presets().size());
  EXPECT_GE(files, 120u);
}

TEST(Presets, AllResolveAndCanBePlanned) {
  for (const Preset& preset : presets()) {
    SCOPED_TRACE(preset.name);
    EXPECT_FALSE(preset.about.empty());
    const Settings settings = resolve_settings(preset.toml, preset.name, {"run.iterations=20"});
    if (preset.name != "quickstart") {
      EXPECT_EQ(preset.name.rfind(settings.text("algorithm.name") + "-", 0), 0u);
    }
    const nlohmann::json planned = plan(settings, shape_of(settings.text("data.path")));
    EXPECT_GT(planned["parameters"]["generator"].get<int64_t>(), 0);
    EXPECT_EQ(planned["workers"], settings.integer("world.workers"));
  }
}

TEST(Presets, ThePapersSettings) {
  const auto of = [](const std::string& name) { return resolve_settings(preset(name).toml, name, {}); };
  const Settings mnist = of("md-gan-mnist-mlp");
  EXPECT_EQ(mnist.integer("run.iterations"), 50000);
  EXPECT_EQ(mnist.integer("world.workers"), 10);
  EXPECT_EQ(mnist.integer("algorithm.batch_size"), 10);
  EXPECT_EQ(mnist.text("algorithm.kappa"), "log");
  EXPECT_EQ(mnist.number("algorithm.swap_epochs"), 1.0);
  EXPECT_EQ(mnist.integer("run.evaluate_every"), 1000);
  EXPECT_EQ(mnist.integer("eval.samples"), 500);
  EXPECT_EQ(of("md-gan-mnist-cnn-b100-k1").integer("algorithm.kappa"), 1);
  EXPECT_EQ(of("fl-gan-cifar10-cnn-b100").integer("algorithm.batch_size"), 100);
  const Settings celeba = of("md-gan-celeba-cnn");
  EXPECT_EQ(celeba.integer("run.iterations"), 30000);
  EXPECT_EQ(celeba.integer("world.workers"), 5);
  EXPECT_EQ(celeba.integer("algorithm.batch_size"), 40);
  EXPECT_EQ(celeba.number("generator.learning_rate"), 0.001);
  EXPECT_EQ(celeba.number("discriminator.learning_rate"), 0.004);
  EXPECT_EQ(celeba.number("discriminator.beta1"), 0.0);
  EXPECT_EQ(of("fl-gan-celeba-cnn").integer("algorithm.batch_size"), 200);
  EXPECT_EQ(of("standalone-celeba-cnn").number("generator.learning_rate"), 0.003);
  EXPECT_EQ(of("md-gan-mnist-mlp-fig4-server-n25").integer("algorithm.batch_size"), 4);
  EXPECT_EQ(of("md-gan-mnist-mlp-fig4-workers-n50-noswap").number("algorithm.swap_epochs"), 0.0);
  EXPECT_TRUE(of("md-gan-cifar10-cnn-crash").is_text("world.crash_every"));
}

TEST(Presets, TheRivalsPapersSettings) {
  const auto of = [](const std::string& name) { return resolve_settings(preset(name).toml, name, {}); };
  const auto parameters = [&](const std::string& name, const char* which) {
    const Settings settings = resolve_settings(preset(name).toml, name, {"run.iterations=1"});
    return plan(settings, shape_of(settings.text("data.path")))["parameters"][which].get<int64_t>();
  };
  // Ren et al. 2021, section IV.
  for (const std::string name : {"ren-serial-celeba-dcgan", "ren-parallel-celeba-dcgan", "ren-serial-cifar10-dcgan",
                                 "ren-parallel-cifar10-dcgan"}) {
    EXPECT_EQ(parameters(name, "generator"), 3576704);
    EXPECT_EQ(parameters(name, "discriminator"), 2765568);
    const Settings ren = of(name);
    EXPECT_EQ(ren.integer("world.workers"), 10);
    EXPECT_EQ(ren.integer("algorithm.batch_size"), 128);
    EXPECT_EQ(ren.integer("algorithm.local_steps"), 5);
    EXPECT_EQ(ren.integer("algorithm.generator_steps"), 5);
    EXPECT_EQ(ren.integer("algorithm.model_bits"), 16);
    EXPECT_EQ(ren.text("sim.kind"), "cell");
    EXPECT_EQ(ren.number("sim.cell_radius"), 300);
  }
  for (const int64_t K : {1, 5, 20}) {
    const Settings ren = of(fmt::format("ren-serial-celeba-dcgan-k{}", K));
    EXPECT_EQ(K * ren.integer("algorithm.batch_size"), 1280);
    EXPECT_EQ(ren.integer("algorithm.server_batch"), 128) << "as with K = 10";
  }
  const Settings fedgan = of("fedgan-celeba-dcgan"), serial = of("ren-serial-celeba-dcgan");
  EXPECT_EQ(fedgan.text("sim.kind"), "cell");
  for (const char* key : {"algorithm.model_bits", "sim.cell_radius", "sim.cell_bandwidth", "sim.noise_density",
                          "sim.device_power", "sim.server_power"})
    EXPECT_EQ(fedgan.number(key), serial.number(key)) << key;
  EXPECT_EQ(of("ren-serial-celeba-dcgan-ratio20").number("algorithm.client_fraction"), 0.2);
  EXPECT_EQ(of("ren-serial-celeba-dcgan-ratio20").text("algorithm.schedule"), "best-channels");
  // Hardy et al. 2018, section 2.
  for (const std::string name : {"gossip-mnist-tfgan", "gossip-ind-mnist-tfgan-n2", "fl-gan-mnist-tfgan-n100"}) {
    const Settings gossip = of(name);
    EXPECT_EQ(gossip.integer("run.iterations"), 20000);
    EXPECT_EQ(gossip.integer("algorithm.round_iterations"), 200);
    EXPECT_EQ(gossip.integer("gan.latent_dim"), 128);
    EXPECT_EQ(gossip.text("gan.conditional"), "no");
  }
  EXPECT_EQ(of("gossip-mnist-tfgan-n100").integer("world.workers"), 100);
  // Schmiedlechner et al. 2018, Table 1.
  const Settings faces = of("lipizzaner-celeba-dcgan");
  EXPECT_EQ(faces.integer("run.iterations"), 50);
  EXPECT_EQ(faces.integer("world.workers"), 16);
  EXPECT_EQ(faces.integer("algorithm.batch_size"), 128);
  EXPECT_EQ(faces.integer("algorithm.skip_discriminator"), 0);
  EXPECT_EQ(faces.number("generator.learning_rate"), 5e-5);
  EXPECT_EQ(faces.number("algorithm.mixture_sigma"), 0.05);
  EXPECT_EQ(of("lipizzaner-celeba-dcgan-2x2").integer("world.workers"), 4);
  // Davoudi 2019: three workers, 20 epochs of a third of 60,000 images.
  const Settings davoudi = of("md-gan-mnist-dcgan");
  EXPECT_EQ(davoudi.integer("world.workers"), 3);
  EXPECT_EQ(davoudi.text("gan.conditional"), "no");
  EXPECT_EQ(davoudi.integer("run.iterations") * davoudi.integer("algorithm.batch_size"), 20 * 20000);
  const Settings alone = of("standalone-mnist-dcgan");
  EXPECT_EQ(alone.integer("run.iterations") * alone.integer("algorithm.batch_size"), 20 * 60000);
}

TEST(Settings, WordsAreInTheOrderOfTheirEnums) {
  struct Row {
    std::string preset, key, word;
    int64_t value;
  };
  const auto row = [](const char* preset, const char* key, const char* word, auto value) {
    return Row{preset, key, word, static_cast<int64_t>(value)};
  };
  const char *const md_gan = "md-gan-ring-mlp", *const ren = "ren-serial-ring-mlp";
  const Row rows[] = {
      row(md_gan, "run.precision", "fp32", Precision::kFp32),
      row(md_gan, "run.precision", "tf32", Precision::kTf32),
      row(md_gan, "run.precision", "bf16", Precision::kBf16),
      row(md_gan, "world.server", "shared", ServerPlace::kShared),
      row(md_gan, "world.server", "alone", ServerPlace::kAlone),
      row(md_gan, "sim.kind", "cell", LinkSimulator::Kind::kCell),
      row(md_gan, "gan.loss", "minimax", ops::GanLossKind::kMinimax),
      row(md_gan, "gan.loss", "least-squares", ops::GanLossKind::kLeastSquares),
      row(md_gan, "gan.loss", "hinge", ops::GanLossKind::kHinge),
      row(md_gan, "gan.loss", "wasserstein", ops::GanLossKind::kWasserstein),
      row(md_gan, "generator.init", "torch", Init::kTorch),
      row(md_gan, "generator.init", "normal", Init::kNormal),
      row(md_gan, "generator.schedule", "linear", OptimizerOptions::Schedule::kLinear),
      row(md_gan, "generator.schedule", "cosine", OptimizerOptions::Schedule::kCosine),
      row(md_gan, "discriminator.penalty", "r1", Penalty::At::kReal),
      row(md_gan, "discriminator.penalty", "r2", Penalty::At::kGenerated),
      row(md_gan, "discriminator.penalty", "r1r2", Penalty::At::kBoth),
      row(md_gan, "discriminator.penalty", "wgan-gp", Penalty::At::kBetween),
      row(md_gan, "algorithm.swap", "pairwise", SwapKind::kPairwise),
      row(md_gan, "algorithm.swap", "ring", SwapKind::kRing),
      row(md_gan, "algorithm.swap", "uniform", SwapKind::kUniform),
      row(md_gan, "algorithm.swap_optimizer_state", "transfer", OptimizerState::kTransfer),
      row(md_gan, "algorithm.swap_optimizer_state", "reset", OptimizerState::kReset),
      row(md_gan, "algorithm.compress_feedback", "bf16", Compression::Kind::kBf16),
      row(md_gan, "algorithm.compress_feedback", "int8", Compression::Kind::kInt8),
      row(md_gan, "algorithm.compress_feedback", "top-k", Compression::Kind::kTopK),
      row(md_gan, "algorithm.compress_batches", "int8", Compression::Kind::kInt8),
      row(md_gan, "algorithm.aggregation", "median", Aggregation::Rule::kMedian),
      row(md_gan, "algorithm.aggregation", "trimmed-mean", Aggregation::Rule::kTrimmedMean),
      row(md_gan, "algorithm.aggregation", "krum", Aggregation::Rule::kKrum),
      row(md_gan, "algorithm.attack", "random", ByzantineWorkers::Attack::kRandom),
      row(md_gan, "algorithm.attack", "constant", ByzantineWorkers::Attack::kConstant),
      row(md_gan, "algorithm.attack", "free-rider", ByzantineWorkers::Attack::kFreeRider),
      row("fl-gan-ring-mlp", "algorithm.optimizer_state", "average", OptimizerState::kTransfer),
      row("fl-gan-ring-mlp", "algorithm.optimizer_state", "reset", OptimizerState::kReset),
      row(ren, "algorithm.schedule", "round-robin", ScheduleKind::kRoundRobin),
      row(ren, "algorithm.schedule", "proportional-fair", ScheduleKind::kProportionalFair),
      row(ren, "algorithm.schedule", "best-channels", ScheduleKind::kBestChannels),
  };
  for (const Row& r : rows)
    EXPECT_EQ(resolve_settings(preset(r.preset).toml, r.preset, {r.key + "=" + r.word}).choice<int64_t>(r.key), r.value)
        << r.key << " " << r.word;
}

TEST(Presets, AnotherAlgorithmsKeysArePassedOver) {
  const Settings settings =
      resolve_settings(preset("md-gan-mnist-mlp").toml, "p", {"algorithm.name=fl-gan", "algorithm.kappa=2"});
  EXPECT_FALSE(settings.has("algorithm.kappa"));
  EXPECT_THROW(resolve_settings(preset("md-gan-mnist-mlp").toml, "p", {"algorithm.kapa=2"}), Error);
}

TEST(Presets, MergedTomlMeansTheSame) {
  for (const char* name : {"md-gan-celeba-cnn", "standalone-ring-mlp", "quickstart"}) {
    const std::string merged = merged_toml(with_bases(preset(name).toml, name));
    EXPECT_EQ(merged.find("extends"), std::string::npos);
    EXPECT_EQ(resolve_settings(merged, "merged", {}).to_toml(),
              resolve_settings(preset(name).toml, name, {}).to_toml());
  }
}

TEST(Presets, AFileExtendsAPresetAndErrorsNameTheFile) {
  const Settings settings =
      resolve_settings("extends = \"md-gan-mnist-mlp-k1\"\n[algorithm]\nbatch_size = 20\n", "my.toml", {});
  EXPECT_EQ(settings.integer("algorithm.batch_size"), 20);
  EXPECT_EQ(settings.integer("algorithm.kappa"), 1);
  const auto usage = ErrorCode::kUsage;
  expect_refused(
      {{"unknown base", [] { resolve_settings("extends = \"md-gan-mnist-mpl\"", "my.toml", {}); }, "md-gan-mnist-mlp",
        usage},
       {"unknown key", [] { resolve_settings("extends = \"quickstart\"\n[algorithm]\nkapa = 1", "my.toml", {}); },
        "my.toml line 3; did you mean \"algorithm.kappa\"?", usage},
       {"base that is a number", [] { with_bases("extends = 3", "my.toml"); }, "extends is 3 in my.toml", usage},
       {"unknown preset", [] { preset("md-gan-minst-mlp"); }, "did you mean \"md-gan-mnist-mlp\"?", usage}});
}

}  // namespace
}  // namespace agon
