// Tests of the built-in presets: their settings, their composition from parts, and `extends`.
#include "algorithms/settings/presets.h"

#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/federated/rounds.h"
#include "algorithms/federated/scheduling.h"
#include "algorithms/multi_discriminator/feedback.h"
#include "algorithms/multi_discriminator/swaps.h"
#include "algorithms/settings/preset_files.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "tests/support/folders.h"
#include "tests/support/refused.h"

namespace agon {
namespace presets_test {

DataShape shape_of(const std::string& data) {
  if (data == "cifar10") return {{{32, 32, 3}, 10}, 50000};
  if (data == "celeba") return {{{128, 128, 3}, 0}, 192599};
  if (data == "celeba64") return {{{64, 64, 3}, 0}, 192599};
  if (data == "cifar10-64") return {{{64, 64, 3}, 10}, 50000};
  if (data == "chest-xray-64") return {{{64, 64, 1}, 3}, 1012};
  if (data == "ring") return {{{1, 1, 2}, 8}, 20000};
  return {{{28, 28, 1}, 10}, 60000};
}

TEST(Presets, EveryFileIsCompiledIn) {
  size_t files = 0;
  for (const char* folder : {"/algorithms/presets", "/algorithms/experiments"})
    for (const auto& entry : std::filesystem::recursive_directory_iterator(source_folder() + folder))
      files += entry.path().extension() == ".toml";
  EXPECT_EQ(files, preset_files().size());
  EXPECT_GE(presets().size(), 167u);
}

TEST(Presets, EveryListedNameIsFoundOnce) {
  std::string previous;
  for (const Preset& listed : presets()) {
    EXPECT_LT(previous, listed.name);
    EXPECT_TRUE(has_preset(listed.name)) << listed.name;
    EXPECT_EQ(preset(listed.name).toml, listed.toml);
    previous = listed.name;
  }
}

/// Holds the value that a key had in all presets before it was removed.
struct RemovedKey {
  std::string value;
  std::string sibling = "run.seed";  ///< a key that exactly the same presets have
};
const std::map<std::string, RemovedKey> kRemovedKeys = {
    {"algorithm.error_feedback", {"false", "algorithm.attack"}},
    {"algorithm.overlap", {"false", "algorithm.attack"}},
    {"algorithm.rows", {"0", "algorithm.tournament"}},
    {"data.shards_per_worker", {"2"}},
    {"data.smallest_shard", {"10"}},
    {"discriminator.momentum", {"0.0"}},
    {"discriminator.warmup", {"0"}},
    {"generator.momentum", {"0.0"}},
    {"generator.warmup", {"0"}},
    {"privacy.delta", {"0.0"}},
    {"privacy.max_grad_norm", {"0.0"}},
    {"privacy.noise_multiplier", {"0.0"}},
    {"sim.cell_radius", {"300.0"}},
    {"sim.deadline", {"0.0", "algorithm.generator_steps"}},
    {"sim.device_power", {"24.0"}},
    {"sim.noise_density", {"-174.0"}},
    {"sim.server_power", {"46.0"}},
    {"sim.straggler_chance", {"0.0"}},
    {"sim.straggler_slowdown", {"10.0"}},
    {"world.server", {"\"auto\""}},
};

// The hashes come from the version in which each of these presets was a file of its own.
TEST(Presets, PublishedNamesKeepTheirSettings) {
  std::ifstream file(source_folder() + "/tests/algorithms/presets/preset_hashes.txt");
  std::string word;
  std::getline(file, word);  // Skip the comment.
  std::vector<std::string> keys;
  int checked = 0;
  while (file >> word) {
    const size_t equals = word.find('=');
    if (equals == std::string::npos) {
      keys.push_back(word);
      continue;
    }
    const std::string name = word.substr(0, equals);
    const Settings settings = resolve_settings(preset(name).toml, name, {});
    uint32_t hash = 2166136261u;  // FNV-1a
    // The FedAvg algorithms got this key later, and its default is what they did before.
    const auto is_new = [&](const std::string& key) {
      return key == "algorithm.aggregation" && !settings.has("algorithm.attack") && settings.text(key) == "mean";
    };
    for (const std::string& key : keys) {
      const auto removed = kRemovedKeys.find(key);
      const bool is_removed = removed != kRemovedKeys.end();
      if (is_removed ? settings.has(removed->second.sibling) : settings.has(key) && !is_new(key))
        for (const char c : key + "=" + (is_removed ? removed->second.value : settings.raw(key).dump()) + "\n")
          hash = (hash ^ static_cast<uint8_t>(c)) * 16777619u;
    }
    EXPECT_EQ(fmt::format("{}={:08x}", name, hash), word);
    ++checked;
  }
  EXPECT_EQ(checked, 167);
}

TEST(Presets, InvalidCombinationsAreExplained) {
  const auto usage = ErrorCode::kUsage;
  EXPECT_FALSE(has_preset("md-gan-ring-cnn"));
  expect_refused({{"network for other data", [] { preset("md-gan-ring-cnn"); },
                   "the network cnn is not defined for ring; use md-gan-ring-mlp", usage},
                  {"loss that the algorithm lacks", [] { preset("ua-gan-cifar10-sngan"); },
                   "ua-gan does not support the settings of cifar10-sngan; use ua-gan-cifar10-cnn", usage},
                  {"variant of another algorithm", [] { preset("fl-gan-mnist-mlp-k1"); }, "did you mean", usage}});
}

TEST(Presets, AllResolveAndCanBePlanned) {
  for (const Preset& preset : presets()) {
    SCOPED_TRACE(preset.name);
    EXPECT_FALSE(preset.about.empty());
    if (preset.name == "auto") continue;  // see auto_config_test.cpp
    const Settings settings = resolve_settings(preset.toml, preset.name, {"run.iterations=20"});
    if (preset.name != "quickstart") {
      EXPECT_EQ(preset.name.rfind(settings.text("algorithm.name") + "-", 0), 0u);
    }
    const nlohmann::json planned = plan(settings, shape_of(settings.text("data.path")));
    EXPECT_GT(planned["parameters"]["generator"].get<int64_t>(), 0);
    EXPECT_EQ(planned["workers"], settings.integer("world.workers"));
  }
}

TEST(Presets, MatchTheMdGanPaper) {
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
  EXPECT_EQ(of("md-gan-cifar10-cnn-crash").text("world.crash_every"), "auto");
}

TEST(Presets, MatchTheOtherPapers) {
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
    EXPECT_EQ(config_of(ren).sim.cell_radius, 300);
  }
  for (const int64_t K : {1, 5, 20}) {
    const Settings ren = of(fmt::format("ren-serial-celeba-dcgan-k{}", K));
    EXPECT_EQ(K * ren.integer("algorithm.batch_size"), 1280);
    EXPECT_EQ(ren.integer("algorithm.server_batch"), 128) << "as with K = 10";
  }
  const Settings fedgan = of("fedgan-celeba-dcgan"), serial = of("ren-serial-celeba-dcgan");
  EXPECT_EQ(fedgan.text("sim.kind"), "cell");
  for (const char* key : {"algorithm.model_bits", "sim.cell_bandwidth"})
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

TEST(Settings, ChoicesSelectTheirEnumerators) {
  const auto expect = [](const char* name, const std::string& key, const char* word, const auto& table, auto value) {
    const Settings settings = resolve_settings(preset(name).toml, name, {key + "=" + word});
    EXPECT_EQ(Keys(settings).choice(key.c_str(), "", table, "").value, value) << key << " " << word;
  };
  const char* const md_gan = "md-gan-ring-mlp";
  const char* const ren = "ren-serial-ring-mlp";
  expect(md_gan, "run.precision", "fp32", detail::kPrecisionChoices, Precision::kFp32);
  expect(md_gan, "run.precision", "tf32", detail::kPrecisionChoices, Precision::kTf32);
  expect(md_gan, "run.precision", "bf16", detail::kPrecisionChoices, Precision::kBf16);
  expect(md_gan, "sim.kind", "cell", detail::kSimChoices, LinkSimulator::Kind::kCell);
  expect(md_gan, "generator.init", "torch", detail::kInitChoices, Init::kTorch);
  expect(md_gan, "generator.init", "normal", detail::kInitChoices, Init::kNormal);
  expect(md_gan, "generator.schedule", "linear", detail::kLrScheduleChoices, LrSchedule::Kind::kLinear);
  expect(md_gan, "generator.schedule", "cosine", detail::kLrScheduleChoices, LrSchedule::Kind::kCosine);
  expect(md_gan, "algorithm.swap", "pairwise", detail::kSwapChoices, SwapKind::kPairwise);
  expect(md_gan, "algorithm.swap", "ring", detail::kSwapChoices, SwapKind::kRing);
  expect(md_gan, "algorithm.swap", "uniform", detail::kSwapChoices, SwapKind::kUniform);
  expect(md_gan, "algorithm.swap_optimizer_state", "transfer", detail::kSwapOptimizerStateChoices,
         OptimizerState::kTransfer);
  expect(md_gan, "algorithm.swap_optimizer_state", "reset", detail::kSwapOptimizerStateChoices, OptimizerState::kReset);
  expect(md_gan, "algorithm.compress_feedback", "bf16", kCompressionChoices, Compression::Kind::kBf16);
  expect(md_gan, "algorithm.compress_feedback", "int8", kCompressionChoices, Compression::Kind::kInt8);
  expect(md_gan, "algorithm.compress_feedback", "top-k", kCompressionChoices, Compression::Kind::kTopK);
  expect(md_gan, "algorithm.compress_batches", "int8", kCompressionChoices, Compression::Kind::kInt8);
  expect(md_gan, "algorithm.aggregation", "median", detail::kAggregationChoices, Aggregation::Rule::kMedian);
  expect(md_gan, "algorithm.aggregation", "trimmed-mean", detail::kAggregationChoices, Aggregation::Rule::kTrimmedMean);
  expect(md_gan, "algorithm.aggregation", "krum", detail::kAggregationChoices, Aggregation::Rule::kKrum);
  expect(md_gan, "algorithm.attack", "random", kAttackChoices, ByzantineWorkers::Attack::kRandom);
  expect(md_gan, "algorithm.attack", "constant", kAttackChoices, ByzantineWorkers::Attack::kConstant);
  expect(md_gan, "algorithm.attack", "free-rider", kAttackChoices, ByzantineWorkers::Attack::kFreeRider);
  expect("fl-gan-ring-mlp", "algorithm.optimizer_state", "average", kRoundOptimizerStateChoices,
         OptimizerState::kTransfer);
  expect("fl-gan-ring-mlp", "algorithm.optimizer_state", "reset", kRoundOptimizerStateChoices, OptimizerState::kReset);
  expect(ren, "algorithm.schedule", "round-robin", kScheduleChoices, ScheduleKind::kRoundRobin);
  expect(ren, "algorithm.schedule", "proportional-fair", kScheduleChoices, ScheduleKind::kProportionalFair);
  expect(ren, "algorithm.schedule", "best-channels", kScheduleChoices, ScheduleKind::kBestChannels);
}

TEST(Presets, AnotherAlgorithmDropsOnlyTheKeysOfThePreset) {
  const Settings settings = resolve_settings(preset("md-gan-mnist-mlp").toml, "p", {"algorithm.name=fl-gan"});
  EXPECT_FALSE(settings.has("algorithm.kappa"));
  EXPECT_THROW(resolve_settings(preset("md-gan-mnist-mlp").toml, "p", {"algorithm.name=fl-gan", "algorithm.kappa=2"}),
               Error);
  EXPECT_THROW(resolve_settings(preset("md-gan-mnist-mlp").toml, "p", {"algorithm.kapa=2"}), Error);
}

TEST(Presets, MergedTomlResolvesToTheSameSettings) {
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

}  // namespace presets_test
}  // namespace agon
