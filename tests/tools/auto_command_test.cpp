// Tests `agon train`, `plan` and `serve` without a preset, end to end.
#include "algorithms/settings/complete_settings.h"
#include "tests/support/command_line.h"
#include "tests/support/refused.h"
#include "tools/app/sources.h"
#include "tools/app/train/train.h"

namespace agon::command_line {
namespace auto_command_test {

const std::string kTrain = "agon train --data small.safetensors --set run.threads=1 eval.samples=50 --json ";

class AutoCommand : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    // 100 ramps of 9 x 10 pixels in three classes, as IDX files.
    std::string images{0, 0, 8, 3, 0, 0, 0, 100, 0, 0, 0, 9, 0, 0, 0, 10}, labels{0, 0, 8, 1, 0, 0, 0, 100};
    for (int i = 0; i < 100; ++i) {
      labels += static_cast<char>(i % 3);
      for (int pixel = 0; pixel < 90; ++pixel) images += static_cast<char>(pixel * (i % 3) + i * 37 % 76);
    }
    std::ofstream(folder_ / "small-images-idx3-ubyte", std::ios::binary) << images;
    std::ofstream(folder_ / "small-labels-idx1-ubyte", std::ios::binary) << labels;
    succeed("agon data convert idx small-images-idx3-ubyte small.safetensors");
  }
  Outcome succeed(const std::string& command) {
    const Outcome outcome = run(command);
    EXPECT_EQ(outcome.code, 0) << command << "\n" << outcome.err;
    return outcome;
  }
  json result(const std::string& command) { return json::parse(succeed(command).last_line()); }
};

TEST_F(AutoCommand, ConfigRepeatsTheRun) {
  const Outcome first = succeed(kTrain + "--workers 3 --set run.tflop=0.001");
  for (const char* text : {"budget: ", "too few for recognizable samples", "only 93 training images"})
    EXPECT_NE(first.err.find(text), std::string::npos) << first.err;
  EXPECT_FALSE(fs::exists(folder_ / "cache")) << "no feature extractor is trained";
  const json summary = json::parse(first.last_line());
  EXPECT_EQ(summary["workers"], 3);
  EXPECT_GT(summary["scores"]["fd"].get<double>(), 0);
  EXPECT_EQ(result("agon plan --data small.safetensors --workers 3 --set run.tflop=0.001 --json")["iterations"],
            summary["iterations"]);
  EXPECT_EQ(result("agon train runs/auto-1/config.toml --out again --json")["weights_hash"], summary["weights_hash"]);
  EXPECT_EQ(result(kTrain + "--workers 3 --set run.tflop=0.001 --resume")["weights_hash"], summary["weights_hash"]);
  EXPECT_GT(result(kTrain + "--set run.tflop=0.002 --resume")["iterations"], summary["iterations"]);
}

/// Keeps the settings with which a Trainer begins.
struct SettingsRecorder : Observer {
  void on_train_begin(const Trainer& trainer) override { settings = trainer.settings(); }
  Settings settings;
};

TEST_F(AutoCommand, SettingsAreChosenOnceAndRecorded) {
  app::TrainArguments arguments;
  arguments.data = folder_ / "small.safetensors";
  arguments.out = folder_ / "run";
  arguments.device = "cpu";
  arguments.assignments = {"run.tflop=0.001", "run.threads=1", "run.evaluate_every=0", "discriminator.backbone=none"};
  const auto recorder = std::make_shared<SettingsRecorder>();
  app::Frontend frontend;
  frontend.observer = recorder;

  // Neither the step before the choice nor the one behind it chooses anything.
  const app::PreparedRun request = app::prepare_run(arguments, frontend);
  const DataSource data = app::open_data(request.settings);
  EXPECT_FALSE(is_complete(request.settings, shape_of(data)));
  const auto train_without_choice = [&] { app::train_into(request, data, frontend); };
  expect_refused({{"open settings", train_without_choice, "expected complete settings", ErrorCode::kUsage}});

  app::train(arguments, frontend);
  const std::string used = recorder->settings.to_toml(/*with_descriptions=*/true);
  EXPECT_TRUE(is_complete(recorder->settings, shape_of(data)));
  EXPECT_TRUE(contents(folder_ / "run/config.toml").ends_with(used));

  // A user's Trainer makes the same choice, and leaves complete settings as they are.
  EXPECT_EQ(Trainer(request.settings, data).settings().to_toml(/*with_descriptions=*/true), used);
  EXPECT_EQ(Trainer(recorder->settings, data).settings().to_toml(/*with_descriptions=*/true), used);
}

TEST_F(AutoCommand, ResumingKeepsTheBudgetInMinutes) {
  const json first = result(kTrain + "--minutes 0.005");
  const std::string config = contents(folder_ / "runs/auto-1/config.toml");
  EXPECT_EQ(result(kTrain + "--minutes 0.005 --resume")["weights_hash"], first["weights_hash"]);
  EXPECT_EQ(contents(folder_ / "runs/auto-1/config.toml"), config);
  EXPECT_EQ(result("agon train runs/auto-1/config.toml --out again --json")["weights_hash"], first["weights_hash"]);
}

TEST_F(AutoCommand, ServerEqualsOneProcess) {
  if (!fs::exists(build_folder() + "/lib/libagon_grpc.so")) GTEST_SKIP() << "no gRPC plugin";
  detect_leaks_ = false;
  succeed("agon data split small.safetensors sites --workers 2 --partition dirichlet --alpha 0.1");
  const std::string address = "127.0.0.1:" + std::to_string(reserve_port()), budget = " --set run.tflop=0.001 --json";
  const json served = result("for site in sites/*.safetensors; do (agon join " + address +
                             " --data $site --trust-server >&2) & done; " +
                             "agon serve --sites 2 --out served --listen " + address + budget);
  EXPECT_EQ(served["weights_hash"], result("agon train --set data.sites=sites" + budget)["weights_hash"]);
}

TEST_F(AutoCommand, AShortenedRunOfSitesResumesAndRepeats) {
  if (!fs::exists(build_folder() + "/lib/libagon_grpc.so")) GTEST_SKIP() << "no gRPC plugin";
  detect_leaks_ = false;
  succeed("agon data split small.safetensors sites --workers 2");
  std::ofstream(folder_ / "late.toml")
      << "extends = \"auto\"\nrun = {minutes = 0.02, tflop = 0.001, iterations = 20000}\n";
  const std::string address = "127.0.0.1:" + std::to_string(reserve_port());
  const auto serve = [&](const std::string& arguments) {
    return result("for site in sites/*.safetensors; do (agon join " + address +
                  " --data $site --trust-server >&2) & done; agon serve " + arguments + " --sites 2 --json --listen " +
                  address + " && wait");
  };
  const json first = serve("late.toml --out served");
  EXPECT_LT(first["iterations"], 20000);
  EXPECT_EQ(serve("--resume --out served")["weights_hash"], first["weights_hash"]);
  EXPECT_EQ(serve("served/config.toml --out again")["weights_hash"], first["weights_hash"]);
  succeed(
      "cat served/config.toml | sed 's/^minutes = .*/minutes = 0/' >fixed.toml && grep -x 'minutes = 0' fixed.toml");
  EXPECT_EQ(serve("fixed.toml --out fixed")["weights_hash"], first["weights_hash"]);
}

TEST_F(AutoCommand, PlansAndReportsAShortenedRun) {
  succeed(kTrain + "--workers 2 --iterations 100 --set world.crash_every=auto run.rescheduled='\"10:20\"' --out run");
  EXPECT_EQ(result("agon plan run/config.toml --json")["iterations"], 20);
  succeed("agon report run --out report.html");
  const std::string page = contents(folder_ / "report.html");
  EXPECT_NE(page.find(">equal<"), page.npos);
  EXPECT_EQ(page.find(">differs<"), page.npos);
}

TEST_F(AutoCommand, CollapsedOrDivergedRunKeepsItsBestGenerator) {
  const std::string train = kTrain + "--set algorithm.batch_size=8 generator.schedule=constant --resume --out ";
  EXPECT_FALSE(result(train + "collapsed --iterations 200").contains("collapse"));
  fs::copy(folder_ / "collapsed", folder_ / "diverged", fs::copy_options::recursive);
  succeed("agon sample collapsed/generator-best.safetensors --count 10 --out best.png");

  const Outcome collapsed =
      succeed(train + "collapsed --iterations 220 --set generator.weight_clip=1e-9 generator.ema_decay=0.01");
  EXPECT_NE(collapsed.err.find("the generator has collapsed"), std::string::npos) << collapsed.err;
  const Outcome diverged = run(train +
                               "diverged --iterations 220 --set discriminator.learning_rate=1000 "
                               "discriminator.epsilon=1e-30 discriminator.beta2=0 discriminator.beta1=0.9");
  EXPECT_NE(diverged.err.find("best generator"), std::string::npos) << diverged.err;
  for (const std::string name : {"collapsed", "diverged"}) {
    EXPECT_NE(
        succeed("agon sample " + name + " --count 10 --out " + name + ".png").err.find("using its best generator"),
        std::string::npos);
    EXPECT_EQ(contents(folder_ / (name + ".png")), contents(folder_ / "best.png"));
  }
}

}  // namespace auto_command_test
}  // namespace agon::command_line
