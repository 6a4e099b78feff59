// The preset `auto`: networks for every shape, budgets, explicit settings, warnings, and collapse.
#include "algorithms/settings/auto/auto_config.h"

#include <fmt/ranges.h>

#include <fstream>
#include <set>

#include "algorithms/core/registry.h"
#include "algorithms/gan/make_gan_config.h"
#include "algorithms/settings/presets.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/io/checksum.h"
#include "tests/support/folders.h"
#include "tests/support/refused.h"

namespace agon {
namespace auto_config_test {

const DataShape kMnist{{{28, 28, 1}, 10}, 60000};

Settings unresolved(const std::vector<std::string>& overrides = {}) {
  return resolve_settings(preset("auto").toml, "auto", overrides);
}

double planned_tflop(const Settings& settings, const DataShape& data) {
  const nlohmann::json planned = plan(settings, data);
  return planned["flops"]["per_iteration"].get<double>() * planned["iterations"].get<double>() / 1e12;
}

TEST(AutoConfig, NetworksFitEverySize) {
  // make_gan_config() throws unless the generator outputs exactly this shape and the discriminator accepts it.
  const auto check = [](Shape sample, int64_t classes) {
    const Settings settings = auto_config(unresolved({"run.iterations=1"}), {{sample, classes}, /*count=*/1000});
    EXPECT_NO_THROW(make_gan_config(settings, {sample, classes})) << sample.text();
  };
  for (int64_t side = 1; side <= 256; ++side) {
    check({side, side, 1 + side % 5}, side % 3);
    check({side, 8 + side * 37 % 249, 3}, 0);
    check({8, side, 1}, 1000);
  }
}

TEST(AutoConfig, SpendsTheBudget) {
  const DataShape faces{{{218, 178, 3}, 0}, 900};
  for (const DataShape& data : {kMnist, faces})
    for (const double tflop : {2.0, 10.0, 300.0}) {
      const double spent = planned_tflop(auto_config(unresolved({fmt::format("run.tflop={}", tflop)}), data), data);
      EXPECT_LE(spent, tflop * 1.001);
      EXPECT_GT(spent, tflop * 0.98);
    }
  EXPECT_EQ(auto_config(unresolved(), kMnist).number("run.tflop"), 10);
}

const Hardware kT4{1, {40, 75}}, kH100{1, {132, 90}}, kEightH100{8, {132, 90, int64_t{80} << 30}};

Settings for_budget(double tflop, const DataShape& data, const Hardware& hardware, std::vector<std::string> more = {}) {
  more.insert(more.end(), {fmt::format("run.tflop={}", tflop), "discriminator.backbone=none"});
  return auto_config(unresolved(more), data, hardware);
}

int64_t images_per_iteration(const Settings& settings) {
  return settings.integer("world.workers") * settings.integer("algorithm.batch_size");
}

TEST(AutoConfig, WarnsBeyondTheMeasuredBudgets) {
  const DataShape photos{{{64, 64, 3}, 0}, 20'000};
  for (const auto& [data, large] : {std::pair{kMnist, 1e5}, {photos, 1e4}}) {
    const Settings measured = for_budget(std::floor(measured_tflop(data)), data, kH100),
                   longer = for_budget(large, data, kH100);
    EXPECT_TRUE(auto_config_warnings(measured, data).empty());
    EXPECT_NE(auto_config_warnings(longer, data).at(0).find("measured only up to"), std::string::npos);
  }
}

const Hardware kHugeGpu{1, {132, 90, int64_t{1} << 44}};

Settings r3gan_for(double tflop, const DataShape& data, const Hardware& hardware, std::vector<std::string> more = {}) {
  more.push_back("run.recipe=r3gan");
  return for_budget(tflop, data, hardware, more);
}

TEST(AutoConfig, MoreBudgetMeansNoSmallerGeneratorAndNoFewerImages) {
  for (const DataShape& data :
       {kMnist, {{{32, 32, 3}, 0}, 50'000}, {{{64, 64, 3}, 8}, 4000}, {{{256, 256, 3}, 0}, 4000}})
    for (const Hardware& hardware : {Hardware(), kHugeGpu}) {
      int64_t parameters = 0;
      std::vector<double> epochs(3);
      for (double tflop = 1; tflop < 1e5; tflop *= std::cbrt(3)) {
        SCOPED_TRACE(fmt::format("{} with {} TFLOP on {} GPUs", data.sample.text(), tflop, hardware.gpus));
        const Settings settings = for_budget(tflop, data, hardware);
        const int64_t now = make_gan_config(settings, data).generator.network->parameters();
        EXPECT_GE(now, std::exchange(parameters, now));
        // Channels come in steps, so this compares with a third of the budget.
        epochs.push_back(std::floor(planned_epochs(settings, data)));
        EXPECT_GE(epochs.back(), epochs.end()[-4]);
        EXPECT_EQ(settings.text("run.recipe"), data.sample.height < 32 ? "small" : "images");
      }
    }
}

TEST(AutoConfig, FollowsTheScalingRule) {
  const struct {
    double tflop;
    int64_t side, count, channels, cpu_batch, gpu_batch;
  } rows[] = {{5, 64, 4000, 32, 8, 8},     {10, 64, 4000, 64, 8, 16},    {20, 64, 4000, 64, 8, 32},
              {80, 64, 4000, 112, 32, 48}, {320, 64, 4000, 176, 32, 80}, {1280, 64, 4000, 256, 32, 120},
              {1280, 64, 300, 64, 8, 32},  {90, 256, 4000, 32, 8, 8},    {1e6, 64, 200'000, 512, 32, 128}};
  for (const auto& row : rows) {
    SCOPED_TRACE(fmt::format("{} TFLOP, {} images", row.tflop, row.count));
    const DataShape data{{{row.side, row.side, 3}, 0}, row.count};
    const Settings settings = for_budget(row.tflop, data, {});
    EXPECT_EQ(settings.raw("generator.layers").at(1).at("channels"), row.channels);
    EXPECT_EQ(images_per_iteration(settings), row.cpu_batch);
    EXPECT_LE(settings.number("discriminator.learning_rate") * row.channels, 0.26);  // It explodes at 0.45.
    EXPECT_EQ(images_per_iteration(for_budget(row.tflop, data, kH100)), row.gpu_batch);
  }
}

TEST(AutoConfig, ABudgetBuysAtMost2000EpochsAndSaysSo) {
  const auto warnings = [](const Settings& settings, const DataShape& data) {
    return fmt::format("{}", auto_config_warnings(settings, data));
  };
  for (const DataShape& data : {DataShape{{{28, 28, 1}, 0}, 300}, {{{64, 64, 3}, 0}, 300}})
    for (const std::string algorithm : {"md-gan", "cyclic", "fl-gan"}) {
      const std::string name = "algorithm.name=" + algorithm;
      Settings settings = for_budget(300, data, {}, {name, "world.workers=2"});
      EXPECT_NEAR(planned_epochs(settings, data), 2000, 40) << algorithm;
      EXPECT_NE(warnings(settings, data).find("unspent at 2000 epochs"), std::string::npos);
      EXPECT_EQ(warnings(for_budget(1, data, {}, {name}), data).find("epochs"), std::string::npos);
      settings.set("run.iterations=1000000");
      EXPECT_NE(warnings(auto_config(settings, data), data).find("should not exceed"), std::string::npos);
    }
}

TEST(AutoConfig, OtherChoicesHaveAnotherRecipeVersion) {
  const DataShape sites{{{64, 64, 3}, 0}, 900, {}, {{400}, {500}}, {1, 1}};
  std::string all;
  for (const DataShape& data : {kMnist, sites, {{{64, 64, 3}, 8}, 4000}, {{{256, 256, 1}, 0}, 700}})
    for (const double tflop : {5, 20, 80, 1280})
      all += for_budget(tflop, data, {}, {"discriminator.backbone=none", "world.workers=2"}).to_toml();
  EXPECT_EQ(fmt::format("{} {:016x}", kRecipeVersion, checksum64(all.data(), all.size())), "6 1a104eb28a10903e")
      << "raise kRecipeVersion, so that sites are told to upgrade, and record both here";
}

TEST(AutoConfig, TheSizeFollowsTheBudget) {
  const struct {
    Shape image;
    double tflop;
    const char* size;
  } cases[] = {{{256, 256, 1}, 0.1, "64"},     {{256, 256, 1}, 15, "64"},
               {{256, 256, 1}, 20, "128"},     {{256, 256, 1}, 90, ""},
               {{256, 256, 1}, 0, ""},         {{64, 64, 3}, 0.1, ""},
               {{300, 1200, 3}, 20, "64x256"}, {{3000, 4000, 3}, 1e5, "384x512"},
               {{40, 400, 3}, 1, "32x320"}};
  for (const auto& [image, tflop, size] : cases)
    EXPECT_EQ(size_for_budget(unresolved({fmt::format("run.tflop={}", tflop)}), {{image, 0}, 1000})
                  .value_or(SizeChoice())
                  .size,
              size)
        << image.text() << " with " << tflop;
  EXPECT_FALSE(size_for_budget(unresolved({"run.tflop=15", "run.recipe=r3gan"}), {{{256, 256, 1}, 0}, 1000}));
  const Settings timed = unresolved({"run.minutes=0.3", "run.device=cpu", "run.threads=1", "world.workers=1"});
  const std::string advice = size_for_budget(timed, {{{512, 512, 1}, 0}, 100}).value().reason;
  EXPECT_NE(advice.find(" in place of --minutes, for "), std::string::npos) << advice;
}

TEST(AutoConfig, TheBudgetThatAnErrorAdvisesBuysEnoughIterations) {
  const DataShape data{{{64, 64, 3}, 0}, 4000};
  for (const char* recipe : {"run.recipe=images", "run.recipe=r3gan"}) {
    std::string advice;
    try {
      for_budget(1e-6, data, {}, {recipe});
    } catch (const Error& error) {
      advice = error.what();
    }
    const double tflop = std::stod(advice.substr(advice.find("about ") + 6));
    EXPECT_GE(for_budget(tflop, data, {}, {recipe}).integer("run.iterations"), 500) << advice;
  }
}

TEST(AutoConfig, WarnsIfARunIsTooShortForItsSizeUnlessItCannotBeLonger) {
  const auto warns = [](int64_t count, std::vector<std::string> overrides) {
    const DataShape data{{{256, 256, 1}, 0}, count};
    overrides.push_back("discriminator.backbone=none");
    return fmt::format("{}", auto_config_warnings(auto_config(unresolved(overrides), data), data)).find("streaks") !=
           std::string::npos;
  };
  EXPECT_TRUE(warns(700, {"run.tflop=15"}));
  EXPECT_TRUE(warns(700, {"run.tflop=15", "run.recipe=small"}));
  EXPECT_TRUE(warns(700, {"run.iterations=2200"}));
  EXPECT_FALSE(warns(700, {"run.tflop=90"}));
  EXPECT_FALSE(warns(8, {"run.tflop=30"}));
}

TEST(AutoConfig, WarnsIfARunIsExtendedWithoutAugmentation) {
  const DataShape data{{{64, 64, 3}, 0}, 300};
  const auto warns = [&](const Settings& settings) {
    return fmt::format("{}", auto_config_warnings(settings, data)).find("without augmentation") != std::string::npos;
  };
  Settings extended = for_budget(1, data, {});
  const Settings fresh = for_budget(30, data, {});
  EXPECT_FALSE(warns(extended));
  EXPECT_FALSE(warns(fresh));
  extended.set_integer("run.iterations", iterations_of(fresh));
  EXPECT_TRUE(warns(extended));
}

TEST(AutoConfig, ANamedRecipeIsUsedOrRefused) {
  EXPECT_EQ(images_per_iteration(for_budget(1, kMnist, {}, {"run.recipe=images"})), 8);
  EXPECT_THROW(for_budget(1, kMnist, {}, {"run.recipe=r3gan"}), Error);
  EXPECT_THROW(r3gan_for(1, {{{64, 64, 3}, 0}, 4000}, {}, {"algorithm.name=cyclic"}), Error);
}

// The expected values are those of the authors' presets CIFAR10, FFHQ-64 and FFHQ-256.
TEST(AutoConfig, TheLargestBudgetsGetR3ganAsPublished) {
  struct Row {
    DataShape data;
    int64_t generator, discriminator, batch, burn_in;
    double gamma, p, half_life;
  };
  for (const Row& row : {Row{{{{32, 32, 3}, 10}, 50'000}, 20'781'952, 21'280'512, 512, 39'063, 0.05, 0.55, 5e6},
                         {{{{64, 64, 3}, 0}, 70'000}, 22'429'824, 22'381'440, 256, 78'125, 2, 0.3, 5e5},
                         {{{{256, 256, 3}, 0}, 70'000}, 23'057'952, 23'009'568, 256, 78'125, 150, 0.3, 5e5}}) {
    const Settings settings = auto_config(unresolved({"run.tflop=1e8", "run.recipe=r3gan"}), row.data, kHugeGpu);
    const GanConfig gan = make_gan_config(settings, row.data);
    EXPECT_EQ(gan.generator.network->parameters(), row.generator);
    EXPECT_EQ(gan.discriminator->parameters(), row.discriminator);
    EXPECT_EQ(images_per_iteration(settings), row.batch);
    EXPECT_EQ(settings.integer("gan.burn_in"), row.burn_in);
    EXPECT_EQ(settings.text("gan.loss"), "relativistic");
    EXPECT_EQ(settings.number("discriminator.penalty_weight"), row.gamma);
    EXPECT_EQ(settings.raw("discriminator.layers").front()["p"], row.p);
    EXPECT_NEAR(std::pow(settings.number("generator.ema_decay"), row.half_life / row.batch), 0.5, 1e-3);
    EXPECT_NE(auto_config_warnings(settings, row.data).at(0).find("only in short runs"), std::string::npos);
  }
}

TEST(AutoConfig, R3ganWidensWithTheBudgetAndFinishesItsBurnIn) {
  const DataShape photos{{{64, 64, 3}, 0}, 20'000};
  std::vector<int64_t> widths;
  for (double tflop = 3e4; tflop < 2e7; tflop *= 3) {
    const Settings settings = r3gan_for(tflop, photos, kHugeGpu);
    widths.push_back(settings.raw("generator.layers").front()["out_features"]);
    EXPECT_EQ(3 * images_per_iteration(settings), widths.back());
    EXPECT_GE(settings.integer("gan.burn_in"), 78'125 / 2);
    EXPECT_LE(settings.integer("gan.burn_in"), settings.integer("run.iterations"));
  }
  EXPECT_TRUE(std::ranges::is_sorted(widths));
  EXPECT_EQ(std::set(widths.begin(), widths.end()), (std::set<int64_t>{96, 192, 384, 768}));
}

TEST(AutoConfig, AShortR3ganTrialIsTheBeginningOfALongRun) {
  const DataShape photos{{{64, 64, 3}, 0}, 20'000};
  const Settings trial = r3gan_for(1e5, photos, {}, {"run.iterations=60"}), whole = r3gan_for(1e5, photos, {});
  for (const char* key : {"gan.burn_in", "generator.ema_decay"}) EXPECT_EQ(trial.raw(key), whole.raw(key)) << key;
  // The half-life is a fortieth of any burn-in.
  EXPECT_NEAR(r3gan_for(1e5, photos, {}, {"gan.burn_in=40"}).number("generator.ema_decay"), 0.5, 1e-6);
}

TEST(AutoConfig, R3gansBatchFitsIntoTheGpus) {
  const DataShape photos{{{512, 512, 3}, 0}, 2'000};
  const DeviceProperties t4{40, 75, int64_t{15} << 30}, h100{132, 90, int64_t{80} << 30};
  int64_t images = 0;
  for (const Hardware& hardware : {Hardware{1, t4}, {1, h100}, {8, h100}}) {
    const Settings settings = r3gan_for(1e6, photos, hardware);
    EXPECT_EQ(settings.text("gan.loss"), "relativistic");
    EXPECT_GT(images_per_iteration(settings), std::exchange(images, images_per_iteration(settings)));
    EXPECT_EQ(settings.text("run.precision"), hardware.gpu.compute_capability == 90 ? "tf32" : "fp32");
    if (hardware.gpus > 1) continue;
    EXPECT_EQ(memory_warning(settings, photos, hardware.gpu), "");
  }
  EXPECT_EQ(r3gan_for(1e6, photos, {4, h100}).raw("algorithm.data_parallel"), true);
}

TEST(AutoConfig, R3ganFitsEveryShapeAndCondition) {
  for (const Shape& shape : {Shape{32, 512, 1}, {218, 178, 3}, {63, 65, 4}, {127, 33, 3}, {511, 511, 3}})
    for (const int64_t classes : {0, 3}) {
      DataShape data{{shape, classes}, 1000};
      if (shape.channels == 4) data.annotations.attributes = {{.name = "age"}};
      const Settings settings = r3gan_for(3e6, data, {}, {"algorithm.name=md-gan", "algorithm.batch_size=2"});
      EXPECT_GT(settings.integer("gan.burn_in"), 0) << shape.text();
      EXPECT_NO_THROW(dry_run(settings, data)) << shape.text();
    }
}

TEST(AutoConfig, EveryDefaultGivesEachGpuAsManyWorkers) {
  DataShape masks{{{64, 64, 3}, 2}, 3'000};
  masks.annotations.mask_values = {0, 1};
  for (const DataShape& data : {kMnist, masks, DataShape{{{256, 256, 3}, 0}, 300}})
    for (const char* algorithm : {"md-gan", "cyclic"})
      for (const int64_t gpus : {1, 2, 4, 8}) {
        const std::vector<std::string> chosen(algorithm != std::string("md-gan"),
                                              std::string("algorithm.name=") + algorithm);
        const Settings settings = auto_config(unresolved(chosen), data, {gpus, kT4.gpu});
        EXPECT_EQ(settings.text("algorithm.name"), algorithm);
        EXPECT_EQ(settings.integer("world.workers") % gpus, 0) << data.sample.text() << " on " << gpus;
      }
}

TEST(AutoConfig, EightGpusPayOnlyForLargeBudgetsByTheCostModel) {
  const DataShape photos{{{128, 128, 3}, 0}, 20'000};
  const auto speedup = [&](double tflop) {  // over PCIe 4; see docs/how-to/multi-gpu.md
    Settings settings = auto_config(
        unresolved({fmt::format("run.tflop={}", tflop), tflop > 1e4 ? "run.recipe=r3gan" : "run.recipe=images"}),
        photos, kEightH100);
    EXPECT_EQ(settings.integer("world.workers"), 8);
    for (const char* assignment : {"run.iterations=100", "sim.server_flops=2e13", "sim.worker_flops=2e13",
                                   "sim.bandwidth=2e11", "sim.server_bandwidth=2e11", "sim.latency=1e-5"})
      settings.set(assignment);
    const nlohmann::json planned = plan(settings, photos);
    return 100 * planned["flops"]["per_iteration"].get<double>() / planned["seconds_simulated"].get<double>() / 2e13;
  };
  fmt::print("{:.1f}, {:.1f} and {:.1f}\n", speedup(100), speedup(1'000), speedup(100'000));
  EXPECT_LT(speedup(100), 3);
  EXPECT_GT(speedup(100'000), 5);
}

TEST(AutoConfig, TheMemorySaversWork) {
  const auto gibibytes = [](const std::vector<std::string>& overrides) {
    return plan_memory(auto_config(unresolved(overrides), kMnist), kMnist, {})["total"].get<double>() / (1 << 30);
  };
  EXPECT_GT(gibibytes({"world.workers=500"}), 1);
  EXPECT_LT(gibibytes({"world.workers=500", "algorithm.discriminators=10"}), 0.3);
  EXPECT_LT(gibibytes({"world.workers=10000"}), 0.5);
  EXPECT_LT(gibibytes({"world.workers=500", "algorithm.name=fl-gan", "algorithm.workers_per_chunk=10"}),
            gibibytes({"world.workers=500", "algorithm.name=fl-gan"}) / 3);
}

TEST(AutoConfig, BudgetsApplyToOtherPresets) {
  const Settings settings = resolve_settings(preset("md-gan-mnist-mlp").toml, "test", {"run.tflop=2"});
  const Settings resolved = auto_config(settings, kMnist);
  EXPECT_NEAR(planned_tflop(resolved, kMnist), 2, 0.01);
  EXPECT_EQ(resolved.text("algorithm.scatter"), "round-robin");
}

TEST(AutoConfig, KeepsExplicitSettings) {
  const Settings settings = auto_config(unresolved({"world.workers=4", "generator.learning_rate=2e-4",
                                                    "algorithm.scatter=round-robin", "run.iterations=77"}),
                                        kMnist);
  EXPECT_EQ(settings.integer("world.workers"), 4);
  EXPECT_EQ(settings.number("generator.learning_rate"), 2e-4);  // also the declared default
  EXPECT_EQ(settings.text("algorithm.scatter"), "round-robin");
  EXPECT_EQ(settings.integer("run.iterations"), 77);
  EXPECT_EQ(settings.integer("algorithm.batch_size"), 25);
}

TEST(AutoConfig, ItsResultNeedsNoData) {
  const std::string toml = auto_config(unresolved(), kMnist).to_toml();
  const Settings again = resolve_settings(toml, "config.toml", {});
  EXPECT_FALSE(needs_auto_config(again));
  EXPECT_EQ(again.to_toml(), toml);
  // Another budget extends the run, and keeps its networks.
  const Settings longer = auto_config(resolve_settings(toml, "config.toml", {"run.tflop=100"}), kMnist);
  EXPECT_EQ(longer.raw("generator.layers"), again.raw("generator.layers"));
  EXPECT_EQ(longer.integer("run.iterations") / 10, again.integer("run.iterations"));
}

TEST(AutoConfig, WorksWithEveryAlgorithm) {
  for (const auto& [name, kind] : algorithm_kinds())
    EXPECT_NO_THROW(dry_run(auto_config(unresolved({"algorithm.name=" + name, "run.iterations=2"}), kMnist), kMnist))
        << name;
}

TEST(AutoConfig, EveryAlgorithmGetsMdGansRecipe) {
  const DataShape color{{{64, 64, 3}, 8}, 2000};
  for (const DataShape& data : {kMnist, color}) {
    const Settings md_gan = auto_config(unresolved(), data);  // with heads, if their backbone can be had
    for (const auto& [name, kind] : algorithm_kinds()) {
      const Settings rival = auto_config(unresolved({"algorithm.name=" + name}), data);
      for (const char* key : {"generator.layers", "generator.schedule", "discriminator.schedule", "gan.terms",
                              "discriminator.penalty", "discriminator.penalty_weight", "discriminator.backbone_start"})
        EXPECT_EQ(rival.raw(key), md_gan.raw(key)) << name << " " << key;
      EXPECT_GT(rival.number("generator.ema_decay"), 0) << name;
      if (data.sample != color.sample) continue;
      EXPECT_GT(rival.integer("teacher.steps"), 0) << name;
      EXPECT_EQ(rival.integer("algorithm.batch_size"), name == "md-gan" ? 2 : 8) << name;
    }
  }
}

TEST(AutoConfig, EveryAlgorithmButTheBaselinesCommunicates) {
  for (const auto& [name, kind] : algorithm_kinds()) {
    if (name == "local" || name == "standalone") continue;
    const Settings settings = auto_config(unresolved({"algorithm.name=" + name, "run.tflop=2"}), kMnist);
    EXPECT_FALSE(plan(settings, kMnist)["traffic"]["total"].empty()) << name;
  }
}

TEST(AutoConfig, DefaultsToTheSettingsThatTheBenchmarkChose) {
  std::ifstream record(source_folder() + "/algorithms/experiments/comparison/benchmark.jsonl");
  std::map<std::string, nlohmann::json> chosen;
  for (std::string text; std::getline(record, text);)
    if (const auto line = nlohmann::json::parse(text);
        line.value("seed", 0) == 3 && algorithm_kinds().contains(line["algorithm"]))
      chosen[line["algorithm"]] = line["settings"];
  chosen.at("cyclic").erase("algorithm.local_steps");  // The length of a turn follows from the traffic.
  EXPECT_FALSE(chosen.empty());
  for (const auto& [name, expected] : chosen) {
    const std::string workers = name == "standalone" ? "world.workers=1" : "world.workers=10";
    const Settings settings = auto_config(unresolved({"algorithm.name=" + name, "run.tflop=5", workers}), kMnist);
    for (const auto& [key, value] : expected.items()) EXPECT_EQ(settings.raw(key), value) << name << " " << key;
  }
}

TEST(AutoConfig, SwapsOnlyForUnlabeledDataThatMayBeNonIid) {
  const auto swap_epochs = [](const std::vector<std::string>& overrides) {
    return auto_config(unresolved(overrides), kMnist).raw("algorithm.swap_epochs");
  };
  EXPECT_EQ(swap_epochs({"data.partition=one-class"}), 0.0);
  EXPECT_EQ(swap_epochs({"data.partition=one-class", "gan.conditional=no"}), "every-iteration");
  EXPECT_EQ(swap_epochs({"data.partition=one-class", "gan.conditional=no", "algorithm.swap_epochs=0"}), 0.0);
}

TEST(AutoConfig, KeepsARoundThatIsGivenInEpochs) {
  const Settings settings = auto_config(unresolved({"algorithm.name=fl-gan", "algorithm.round_epochs=0.5"}), kMnist);
  EXPECT_EQ(settings.integer("algorithm.round_iterations"), 0);
}

TEST(AutoConfig, FitsItsChoicesToThoseOfTheUser) {
  const auto runs = [](const std::vector<std::string>& overrides, const DataShape& data) {
    EXPECT_NO_THROW(dry_run(auto_config(unresolved(overrides), data), data)) << overrides.front();
  };
  runs({"algorithm.aggregation=median", "algorithm.byzantine_workers=2"}, kMnist);
  runs({R"(discriminator.layers=["flatten", "linear 8", "batch_norm", "linear heads"])"}, kMnist);
  runs({"data.partition=one-class"}, {{{28, 28, 1}, 4}, 100});
}

TEST(AutoConfig, NoStatisticsArePooledOverSitesThatTheGeneratorTellsApart) {
  const DataShape data{{{64, 64, 3}, 0}, 900, {}, {{400}, {500}}, {1, 1}};
  const std::string layers =
      auto_config(unresolved({"run.tflop=1", "discriminator.backbone=none"}), data).raw("generator.layers").dump();
  EXPECT_EQ(layers.find("\"batch_norm"), std::string::npos);
  EXPECT_NE(layers.find("domain_batch_norm"), std::string::npos);
}

TEST(AutoConfig, SpendsTheBudgetOfAFile) {
  const Settings settings = resolve_settings("extends = \"md-gan-mnist-mlp\"\nrun.tflop = 2", "test", {});
  EXPECT_NEAR(planned_tflop(auto_config(settings, kMnist), kMnist), 2, 0.01);
}

TEST(AutoConfig, ABudgetOnTheCommandLineOverridesTheIterationsOfAFile) {
  const std::string toml = "extends = \"md-gan-mnist-mlp\"\nrun.tflop = 2\nrun.iterations = 5";
  EXPECT_NEAR(planned_tflop(auto_config(resolve_settings(toml, "test", {"run.tflop=2"}), kMnist), kMnist), 2, 0.01);
}

TEST(AutoConfig, AugmentsOnlyInRunsOfManyEpochs) {
  const auto augments = [](int64_t side, int64_t count, int tflop, const std::string& recipe = "auto") {
    const Settings settings = auto_config(unresolved({fmt::format("run.tflop={}", tflop), "run.recipe=" + recipe}),
                                          {{{side, side, 1}, 10}, count});
    return settings.raw("discriminator.layers").dump().find("augment") != std::string::npos;
  };
  EXPECT_TRUE(augments(28, 200, 4));
  EXPECT_FALSE(augments(28, 1000, 4));
  for (const char* recipe : {"auto", "small"}) {
    EXPECT_TRUE(augments(64, 200, 30, recipe));
    EXPECT_FALSE(augments(64, 1000, 30, recipe));
  }
}

TEST(AutoConfig, NeverTranslatesColorImages) {
  const auto first_layer = [](int64_t count) {
    const Settings settings = unresolved({"run.tflop=80", "discriminator.backbone=\"none\""});
    return nlohmann::json(auto_config(settings, {{{64, 64, 3}, 8}, count}).raw("discriminator.layers").front());
  };
  EXPECT_EQ(first_layer(8000)["layer"], "conv2d");
  EXPECT_EQ(first_layer(500)["layer"], "augment");
  EXPECT_EQ(first_layer(500)["translation"], 0);
}

const DataShape kCells{{{64, 64, 3}, 8}, 8000};
const DataShape kScans{{.sample = {64, 64, 3}, .annotations = {.mask_values = {0, 1}}}, 8000};

TEST(AutoConfig, TheTeacherIsPartOfTheBudget) {
  for (const DataShape& data : {kCells, kScans}) {
    const Settings settings = for_budget(20, data, {});
    EXPECT_GE(settings.integer("teacher.steps"), 200);
    EXPECT_LT(teacher_flops(settings, data), 10e12);
    EXPECT_NEAR(planned_tflop(settings, data), 19.9, 0.12);
  }
}

TEST(AutoConfig, DoesWithoutATeacherThatCannotHelp) {
  const auto steps = [](double tflop, const DataShape& data, std::vector<std::string> more = {}) {
    return for_budget(tflop, data, {}, more).integer("teacher.steps");
  };
  EXPECT_EQ(steps(20, kMnist), 0);
  EXPECT_EQ(steps(1, kCells), 0);
  EXPECT_EQ(steps(20, kCells, {"gan.conditional=no"}), 0);
  EXPECT_EQ(steps(20, kCells, {"data.partition=one-class"}), 0);
  EXPECT_EQ(steps(20, kMnist, {"teacher.steps=30"}), 30);
}

TEST(AutoConfig, WarnsOfMasksWithoutAUsableTeacher) {
  const auto warnings = [](double tflop, std::vector<std::string> more = {}) {
    return fmt::format("{}", auto_config_warnings(for_budget(tflop, kScans, {}, more), kScans));
  };
  EXPECT_EQ(warnings(20), "[]");
  EXPECT_NE(warnings(1).find("too few for the teacher"), std::string::npos);
  EXPECT_NE(warnings(20, {"teacher.steps=0"}).find("samples get none"), std::string::npos);
}

TEST(AutoConfig, MasksChangeNoSettingOfTheGan) {
  DataShape plain = kScans;
  plain.annotations = {};
  Settings with_masks = for_budget(20, kScans, {}, {"run.iterations=3000"});
  with_masks.set_integer("teacher.steps", 0);
  EXPECT_EQ(with_masks.to_toml(), for_budget(20, plain, {}, {"run.iterations=3000"}).to_toml());
}

TEST(AutoConfig, KappaSelectsRoundRobinScatter) {
  EXPECT_EQ(auto_config(unresolved(), kMnist).text("algorithm.scatter"), "class-aware");
  EXPECT_EQ(auto_config(unresolved({"algorithm.kappa=2"}), kMnist).text("algorithm.scatter"), "round-robin");
}

TEST(AutoConfig, RefusesWhatCannotWork) {
  expect_refused({{"large images",
                   [] {
                     auto_config(unresolved(), {{{1024, 1024, 3}, 0}, 100});
                   },
                   "--size 64", ErrorCode::kData},
                  {"no iteration", [] { auto_config(unresolved({"run.tflop=1e-6"}), kMnist); },
                   "but one iteration takes", ErrorCode::kUsage},
                  {"a site that claims 2e9 images",
                   [] {
                     auto_config(unresolved(), {{{8, 8, 1}, 2}, 2'000'000'001, {}, {{2'000'000'000, 1}}});
                   },
                   "class-aware scatter supports", ErrorCode::kUsage},
                  {"robust aggregation of single batches",
                   [] {
                     auto_config(unresolved({"algorithm.scatter=class-aware", "algorithm.aggregation=median"}), kMnist);
                   },
                   "needs several workers per batch", ErrorCode::kUsage},
                  {"two budgets",
                   [] {
                     unresolved({"run.minutes=1", "run.tflop=1"});
                   },
                   "expected one budget", ErrorCode::kUsage}});
}

TEST(AutoConfig, WarnsOfTooLittleDataOrBudget) {
  const auto warnings = [](const DataShape& data, const std::vector<std::string>& overrides = {}) {
    return fmt::format("{}", fmt::join(auto_config_warnings(auto_config(unresolved(overrides), data), data), "\n"));
  };
  EXPECT_EQ(warnings(kMnist), "");
  EXPECT_NE(warnings(kMnist, {"run.tflop=0.01"}).find("too few for recognizable samples"), std::string::npos);
  EXPECT_NE(warnings({{{28, 28, 1}, 0}, 20}).find("only 20 training images"), std::string::npos);
  const DataShape sites{{{28, 28, 1}, 2, {"common", "rare"}}, 901, {}, {{400, 0}, {500, 1}}};
  EXPECT_NE(warnings(sites).find("\"rare\" has 1"), std::string::npos);
}

TEST(Learning, MinutesAreConvertedOnce) {
  const Settings converted = convert_minutes(unresolved({"run.minutes=0.5", "run.device=cpu"}), kMnist);
  EXPECT_GT(converted.number("run.tflop"), 0);
  EXPECT_EQ(convert_minutes(converted, kMnist).to_toml(), converted.to_toml());
}

}  // namespace auto_config_test
}  // namespace agon
