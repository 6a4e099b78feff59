// Algorithm plugins, tested with the template in tools/examples/algorithm.
#include "algorithms/core/algorithm.h"
#include "algorithms/core/plugins.h"
#include "tests/support/command_line.h"
#include "tools/sites/shared_settings.h"

namespace agon::command_line {
namespace plugin_test {

class Plugin : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    fs::copy_file(build_folder() + "/lib/libmd_gan_weighted.so", folder_ / "mine.so");
  }
  json trained(const std::string& arguments) {
    const Outcome outcome = run("agon " + arguments + " --json --quiet");
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    return outcome.code == 0 ? json::parse(outcome.last_line()) : json();
  }
  void expect_refused(const std::string& arguments, const std::string& expected) {
    const Outcome outcome = run("agon " + arguments);
    EXPECT_EQ(outcome.code, 2) << outcome.err;
    EXPECT_NE(outcome.err.find(expected), std::string::npos) << outcome.err;
    EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1) << outcome.err;
  }
};

const std::string kMine = kSmall + "--set algorithm.name=md-gan-weighted --set data.partition=quantity ";

TEST_F(Plugin, IsRecordedInTheRun) {
  const json whole = trained("train " + kMine + "--iterations 20 --plugin mine.so --out whole");
  EXPECT_NE(trained("train " + kSmall + "--set data.partition=quantity --iterations 20 --out md-gan")["weights_hash"],
            whole["weights_hash"]);
  EXPECT_EQ(json::parse(
                run("agon plan " + kMine + "--set run.iterations=20 --plugin mine.so --json").out)["traffic"]["total"],
            whole["traffic"]);
  trained("train " + kMine + "--iterations 12 --plugin mine.so --out parts");
  EXPECT_EQ(trained("train --resume --out parts --iterations 20 --plugin mine.so")["weights_hash"],
            whole["weights_hash"]);
  EXPECT_EQ(trained("launch --ranks 2 --over grpc -- train " + kMine +
                    "--iterations 20 --plugin mine.so --out two")["weights_hash"],
            whole["weights_hash"]);

  // Only resuming and planning need the plugin, and only --plugin loads it, because a run folder may be untrusted.
  const std::string flag = "add --plugin " + (fs::canonical(folder_) / "mine.so").string();
  for (const char* command : {"train --resume --out parts --iterations 30", "plan parts/config.toml"})
    expect_refused(command, flag);
  fs::rename(folder_ / "mine.so", folder_ / "moved.so");
  for (const char* command : {"report whole md-gan --out page.html", "compare whole md-gan",
                              "sample whole --count 10 --out points.safetensors", "eval whole --data ring --json"}) {
    const Outcome outcome = run(std::string("agon ") + command);
    EXPECT_EQ(outcome.code, 0) << command << ": " << outcome.err;
  }
  EXPECT_EQ(trained("train --resume --out parts --iterations 30 --plugin moved.so")["iterations"], 30);
}

TEST_F(Plugin, EqualsMdGanWithEqualShards) {
  const std::string equal = kSmall + "--set world.workers=4 --iterations 20 ";
  const json mine = trained("train " + equal + "--set algorithm.name=md-gan-weighted --plugin mine.so --out mine");
  EXPECT_EQ(mine["weights_hash"], trained("train " + equal + "--out md-gan")["weights_hash"]);
}

TEST_F(Plugin, Sweeps) {
  std::ofstream(folder_ / "two.toml") << "base = \"md-gan-ring-mlp\"\nseeds = [1, 2]\n"
                                         "set = {run.iterations = 3, run.evaluate_every = 0}\n"
                                         "grid = {algorithm.name = [\"md-gan\", \"md-gan-weighted\"]}\n";
  EXPECT_EQ(trained("sweep two.toml --plugin mine.so --out two")["points"].size(), 2u);
  EXPECT_EQ(trained("sweep two.toml --plugin mine.so --out two")["points"].size(), 2u)
      << "a second sweep reuses the finished runs";
}

TEST_F(Plugin, AnotherVersionIsRefusedBeforeItsCodeRuns) {
  std::string bytes = contents(folder_ / "mine.so");
  size_t at = bytes.find(std::string(1, '\0') + "AGON_ALGORITHMS_");
  ASSERT_NE(at, std::string::npos);
  at = bytes.find('\0', at + 1) - 1;
  bytes[at] = bytes[at] == '0' ? '1' : '0';  // the last digit of the headers' hash
  std::ofstream(folder_ / "other.so", std::ios::binary) << bytes;
  expect_refused("plan " + kMine + "--plugin other.so", "other.so was built for another agon version (0.1.0_");
}

TEST_F(Plugin, InvalidFilesAreRejected) {
  std::ofstream(folder_ / "text.so") << "not a library";
  expect_refused("plan " + kMine + "--plugin nowhere.so", "plugin nowhere.so does not exist");
  expect_refused("plan " + kMine + "--plugin text.so", "text.so is not an agon plugin");
  expect_refused("plan " + kMine + "--plugin '" + build_folder() + "/lib/libagon.so'", "adds no algorithm");
  expect_refused("check md-gan-wighted --plugin mine.so", "did you mean \"md-gan-weighted\"?");
}

TEST_F(Plugin, TheTemplatePassesTheCheck) {
  const Outcome outcome = run("agon check md-gan-weighted --plugin mine.so --set algorithm.swap_epochs=0.5");
  EXPECT_EQ(outcome.code, 0) << outcome.out;
  EXPECT_EQ(std::count(outcome.out.begin(), outcome.out.end(), '\n'), 9) << "one line per requirement";
}

TEST_F(Plugin, ReportsACrashDuringCheck) {
  const pid_t child = start("agon check md-gan-weighted --plugin mine.so");
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "stdout").find("ok") != std::string::npos; }));
  kill(child, SIGSEGV);
  const Outcome outcome = finish(child);
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.out.find(": the algorithm crashed; "), std::string::npos) << outcome.out;
}

TEST_F(Plugin, SharesOnlyKeysThatCannotNameAFile) {
  const auto scopes_are_right = [&] {
    const AlgorithmRegistration registration{{.name = "mine",
                                              .options = {{"algorithm.rate", "0.5", "A number."},
                                                          {"algorithm.mode", "\"a\"", "A choice.", {"a", "b"}},
                                                          {"algorithm.table", "\"\"", "Text."},
                                                          {"algorithm.tables", "[]", "A list."},
                                                          {"run.threads", "1", "A new default."}},
                                              .make = {}}};
    const auto is_shared = [](const char* key) { return app::key_scope(key) == app::KeyScope::kShared; };
    if (is_shared("algorithm.rate")) return false;  // Without a plugin, only the list counts.
    load_plugin(folder_ / "mine.so");
    return is_shared("algorithm.rate") && is_shared("algorithm.mode") && !is_shared("algorithm.table") &&
           !is_shared("algorithm.tables") && !is_shared("algorithm.other") && !is_shared("run.threads");
  };
  EXPECT_EXIT(std::_Exit(!scopes_are_right()), testing::ExitedWithCode(0), "");  // A registration cannot be undone.
}

}  // namespace plugin_test
}  // namespace agon::command_line
