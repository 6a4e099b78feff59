// End-to-end tests of `agon sweep` and `agon compare`.
#include <cmath>
#include <regex>

#include "tests/support/command_line.h"

namespace agon::command_line {
namespace sweep_test {

class SweepCli : public Cli {
 protected:
  void put(const std::string& name, const std::string& text) { std::ofstream(folder_ / name) << text; }

  /// Writes sweep.toml, a 2x2 grid with two seeds over a tiny configuration.
  void put_small(const std::string& more = "") {
    put("small.toml", R"(
      extends = "md-gan-ring-mlp"
      run = {threads = 1, evaluate_every = 0, sample_every = 0, iterations = 30, log_every = 5, checkpoint_every = 10}
      world.workers = 3
      generator.layers = ["linear 16", "relu", "linear 2"]
      discriminator.layers = ["linear 16", "leaky_relu 0.2", "linear heads"]
      eval.samples = 100
    )");
    put("sweep.toml", R"(
      about = "for the tests"
      base  = "small.toml"
      seeds = [1, 2]
      set   = {algorithm.batch_size = 8, run.evaluate_every = 3}
      grid  = {algorithm.kappa = [2, "log"], algorithm.swap_epochs = [0.0, 0.1]}
      plot  = {x = "algorithm.swap_epochs", score = "high_quality", fails_below = 0.5}
    )" + more);
  }
  std::vector<std::vector<std::string>> csv(const std::string& path) {
    std::vector<std::vector<std::string>> rows;
    std::istringstream lines(contents(folder_ / path));
    for (std::string line; std::getline(lines, line);) {
      rows.emplace_back();
      std::istringstream cells(line);
      for (std::string cell; std::getline(cells, cell, ',');) rows.back().push_back(cell);
    }
    return rows;
  }
};

TEST_F(SweepCli, RunsEveryPointForEverySeed) {
  put_small();
  EXPECT_EQ(run("agon sweep sweep.toml --plan").out,
            "kappa-2_swap-epochs-0.0_seed-1\nkappa-2_swap-epochs-0.0_seed-2\n"
            "kappa-2_swap-epochs-0.1_seed-1\nkappa-2_swap-epochs-0.1_seed-2\n"
            "kappa-log_swap-epochs-0.0_seed-1\nkappa-log_swap-epochs-0.0_seed-2\n"
            "kappa-log_swap-epochs-0.1_seed-1\nkappa-log_swap-epochs-0.1_seed-2\n");
  EXPECT_EQ(
      run("agon sweep sweep.toml --plan --only kappa-log_swap-epochs-0.0_seed-2,kappa-2_swap-epochs-0.1_seed-1").out,
      "kappa-2_swap-epochs-0.1_seed-1\nkappa-log_swap-epochs-0.0_seed-2\n");
  EXPECT_FALSE(fs::exists(folder_ / "runs"));
  const Outcome outcome = run("agon sweep sweep.toml");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_NE(outcome.err.find("run 8 of 8: kappa-log_swap-epochs-0.1_seed-2"), std::string::npos) << outcome.err;
  EXPECT_NE(outcome.out.find("±"), std::string::npos) << outcome.out;
  EXPECT_NE(outcome.out.find("high_quality"), std::string::npos) << outcome.out;

  // Each run equals `agon train` with the same settings. The CSV has the mean and standard deviation over the two
  // seeds, and each seed's score is the mean of iterations 24, 27 and 30.
  std::vector<double> quality;
  for (const char* seed : {"1", "2"}) {
    const Outcome alone =
        run(std::string("agon train small.toml --set algorithm.batch_size=8 --set run.evaluate_every=3 ") +
            "--set algorithm.kappa=log --set algorithm.swap_epochs=0.1 --quiet --json --seed " + seed +
            " --out alone-" + seed);
    ASSERT_EQ(alone.code, 0) << alone.err;
    const fs::path same = folder_ / ("runs/sweep/kappa-log_swap-epochs-0.1_seed-" + std::string(seed));
    const json own = json::parse(contents(same / "summary.json"));
    EXPECT_EQ(own["weights_hash"], json::parse(alone.last_line())["weights_hash"]);
    EXPECT_EQ(own["scores"], json::parse(alone.last_line())["scores"]);
    std::vector<double> last;
    std::istringstream metrics(contents(same / "metrics.jsonl"));
    for (std::string line; std::getline(metrics, line);)
      if (const json r = json::parse(line); r["kind"] == "evaluation") last.push_back(r["high_quality"]);
    ASSERT_EQ(last.size(), 10u);
    quality.push_back((last[7] + last[8] + last[9]) / 3);
  }
  const auto table = csv("runs/sweep/sweep.csv");
  ASSERT_EQ(table.size(), 5u);
  const auto column = std::find(table[0].begin(), table[0].end(), "high_quality") - table[0].begin();
  ASSERT_LT(column, std::ssize(table[0]));
  EXPECT_EQ(table[4][0], "log");
  EXPECT_EQ(table[4][2], "2");
  EXPECT_NEAR(std::stod(table[4][column]), (quality[0] + quality[1]) / 2, 1e-12);
  EXPECT_NEAR(std::stod(table[4][column + 1]), std::abs(quality[0] - quality[1]) / std::sqrt(2.0), 1e-12);
  const std::string page = contents(folder_ / "runs/sweep/sweep.html");
  for (const char* part : {"<!doctype html>", "<svg", "algorithm.kappa = log", "for the tests", "failure"})
    EXPECT_NE(page.find(part), std::string::npos) << part;

  // With --only, the table still contains the results of all runs.
  ASSERT_EQ(run("agon sweep sweep.toml --quiet --only kappa-log_swap-epochs-0.1_seed-1").code, 0);
  EXPECT_EQ(csv("runs/sweep/sweep.csv"), table);
}

TEST_F(SweepCli, ResumesAfterAKill) {
  put_small();
  // Long enough that a run is still training when its first log lines appear, even on a fast machine.
  const std::string command =
      "agon sweep sweep.toml --set run.iterations=200 --set run.evaluate_every=200 --json --quiet --out ";
  const json whole = json::parse(run(command + "whole").last_line());
  ASSERT_EQ(whole["points"].size(), 4u);
  int kills = 0;
  Outcome outcome;
  for (int attempt = 0; attempt < 30; ++attempt) {
    const pid_t child = start(command + "killed");
    const auto begun = [&] {
      int64_t runs = 0;
      if (fs::exists(folder_ / "killed"))
        for (const auto& entry : fs::directory_iterator(folder_ / "killed"))
          runs += contents(entry.path() / "metrics.jsonl").empty() ? 0 : 1;
      return runs;
    };
    const int64_t before = begun();
    if (before < 8) wait_for([&] { return begun() > before || has_ended(child); });
    if (before < 8) kill(child, SIGKILL);
    outcome = finish(child);
    if (outcome.code == 0) break;
    ++kills;
  }
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_GT(kills, 3);
  const json resumed = json::parse(outcome.last_line());
  for (size_t i = 0; i < 4; ++i)
    for (const char* name : {"at", "runs", "modes", "high_quality", "bytes", "worker_bytes", "seconds_simulated"})
      EXPECT_EQ(resumed["points"][i][name], whole["points"][i][name]) << i << " " << name;

  // Repeating a finished sweep only reads its results. Different settings in the same folder are rejected.
  const auto written = fs::last_write_time(folder_ / "killed/kappa-2_swap-epochs-0.0_seed-1/summary.json");
  EXPECT_EQ(json::parse(run(command + "killed").last_line()), resumed);
  EXPECT_EQ(fs::last_write_time(folder_ / "killed/kappa-2_swap-epochs-0.0_seed-1/summary.json"), written);
  const Outcome other = run("agon sweep sweep.toml --out killed --set run.iterations=40");
  EXPECT_EQ(other.code, 2);
  EXPECT_NE(other.err.find("a run with different settings"), std::string::npos) << other.err;
}

TEST_F(SweepCli, SeveralPresetsAreAnAxis) {
  put("both.toml", R"(
    base = ["md-gan-ring-mlp", "local-ring-mlp"]
    set  = {run.iterations = 4, run.threads = 1, run.sample_every = 0, run.evaluate_every = 4, eval.samples = 50}
    grid = {world.workers = [2]}
    [set_for.local-ring-mlp]
    run.iterations = 6
    world.workers = 5
  )");
  const Outcome outcome = run("agon sweep both.toml --json --quiet");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const auto summary_of = [&](const std::string& base) {
    return json::parse(contents(folder_ / "runs/both" / ("base-" + base + "_workers-2_seed-1") / "summary.json"));
  };
  EXPECT_EQ(summary_of("md-gan-ring-mlp")["iterations"], 4);
  EXPECT_EQ(summary_of("local-ring-mlp")["iterations"], 6) << "set_for overrides set";
  EXPECT_EQ(summary_of("local-ring-mlp")["workers"], 2) << "the grid overrides set_for";
  const json points = json::parse(outcome.last_line())["points"];
  ASSERT_EQ(points.size(), 2u);
  EXPECT_EQ(points[0]["at"], (json{{"base", "md-gan-ring-mlp"}, {"world.workers", 2}}));
  EXPECT_GT(points[0]["bytes"]["mean"], 0);
  EXPECT_EQ(points[1]["bytes"]["mean"], 0);
}

TEST_F(SweepCli, ThresholdFollowsTheFirstListedPoint) {
  put("fewer.toml", R"(
    base = "md-gan-ring-mlp"
    set  = {run.iterations = 2, run.threads = 1, run.evaluate_every = 0}
    grid = {world.workers = [4, 2]}
    plot = {x = "world.workers", score = "bytes", fails_below = 0.75}
  )");
  const Outcome outcome = run("agon sweep fewer.toml --quiet");
  EXPECT_NE(outcome.out.find("falls below 75% of its first value at world.workers = 2"), std::string::npos)
      << outcome.out << outcome.err;
  // Four workers exchange 12,288 bytes.
  EXPECT_NE(contents(folder_ / "runs/fewer/sweep.html").find("failure threshold: 9,216 at 2"), std::string::npos);
}

TEST_F(SweepCli, WarnsOnceOfWhatRunsShare) {
  put_small();
  put("recipe.toml", "base = \"small.toml\"\nseeds = [1, 2]\nset = {run.recipe = \"small\"}");
  const Outcome outcome = run("agon sweep recipe.toml --quiet");
  EXPECT_EQ(outcome.err, "warning: run.recipe has no effect, because the networks are not automatic\n");
}

TEST_F(SweepCli, BadInputIsOneMessage) {
  put_small();
  put("no-base.toml", "seeds = [1]");
  put("unknown.toml", "base = \"quickstart\"\ngird = {data.skew = [1]}");
  put("scalar.toml", "base = \"quickstart\"\ngrid = {data.skew = 1}");
  put("empty.toml", "base = \"quickstart\"\ngrid = {data.skew = []}");
  put("seed.toml", "base = \"quickstart\"\ngrid = {run.seed = [1]}");
  put("seeds.toml", "base = \"quickstart\"\nseeds = [1, 1]");
  put("words.toml", "base = \"quickstart\"\nseeds = [\"one\"]");
  put("axis.toml", "base = \"quickstart\"\nplot = {x = \"data.skew\", score = \"ms\"}");
  put("distance.toml", "base = \"quickstart\"\nplot = {x = \"data.skew\", score = \"fd\", fails_below = 0.9}");
  put("misspelt.toml", "base = \"quickstart\"\nplot = {x = \"data.skew\", score = \"high-quality\"}");
  put("key.toml", "base = \"quickstart\"\ngrid = {algorithm.kapa = [1]}");
  put("twins.toml", "base = \"quickstart\"\ngrid = {data.skew = [1, 20, 1.0]}");
  put("text-twins.toml", "base = \"quickstart\"\ngrid = {algorithm.kappa = [2, \"2\"]}");
  put("base-twins.toml", "base = [\"quickstart\", \"quickstart\"]");
  put("late.toml", "base = \"md-gan-ring-mlp\"\ngrid = {algorithm.kappa = [1, 99]}");
  put("late-shard.toml",
      "base = \"md-gan-ring-mlp\"\nset = {data.partition = \"one-class\"}\n"
      "grid = {world.workers = [8, 7]}");
  put("stranger.toml", "base = \"quickstart\"\n[set_for.quickstar]\nrun.iterations = 3");
  put("value.toml", "base = \"quickstart\"\ngrid = {algorithm.batch_size = [1, \"ten\"]}");
  std::string hundred = "[0";
  for (int i = 1; i < 100; ++i) hundred += ", " + std::to_string(i);
  hundred += "]";
  put("huge.toml", "base = \"quickstart\"\ngrid = {data.skew = " + hundred + ", algorithm.batch_size = " + hundred +
                       ", world.workers = " + hundred + "}");
  expect_messages(
      {{"agon sweep", 2, {"FILE.toml|SWEEP"}},
       {"agon sweep nowhere.toml", 2, {"sweep file nowhere.toml does not exist"}},
       {"agon sweep davoudi-minst", 2, {"did you mean \"davoudi-mnist\"?"}},
       {"agon sweep no-base.toml", 2, {"no-base.toml", "needs base"}},
       {"agon sweep unknown.toml", 2, {"gird", "did you mean \"grid\"?"}},
       {"agon sweep scalar.toml", 2, {"grid.data.skew is 1", "a list of values"}},
       {"agon sweep empty.toml", 2, {"grid.data.skew is []"}},
       {"agon sweep seed.toml", 2, {"seeds = [...]"}},
       {"agon sweep seeds.toml", 2, {"seeds has 1 twice"}},
       {"agon sweep words.toml", 2, {"seeds is [\"one\"]"}},
       {"agon sweep davoudi-mnist --only skew-30_seed-1", 2, {"has no run skew-30_seed-1; --plan lists them"}},
       {"agon sweep axis.toml", 2, {"plot.x is \"data.skew\"", "not in its grid"}},
       {"agon sweep distance.toml", 2, {"plot.fails_below", "for \"fd\" lower is better"}},
       {"agon sweep misspelt.toml", 2, {"unknown plot.score high-quality", "did you mean \"high_quality\"?"}},
       {"agon sweep key.toml",
        2,
        {"run kapa-1_seed-1 of key.toml", "\"algorithm.kapa\" in the sweep", "did you mean \"algorithm.kappa\"?"}},
       {"agon sweep twins.toml", 2, {"grid.data.skew has 1.0 twice in twins.toml"}},
       {"agon sweep text-twins.toml", 2, {"grid.algorithm.kappa has \"2\" twice"}},
       {"agon sweep base-twins.toml", 2, {"base has \"quickstart\" twice"}},
       {"agon sweep late.toml", 2, {"run kappa-99_seed-1 of late.toml: algorithm.kappa is 99"}},
       {"agon sweep late.toml --plan", 2, {"run kappa-99_seed-1 of late.toml: algorithm.kappa is 99"}},
       {"agon sweep late-shard.toml", 2, {"run workers-7_seed-1 of late-shard.toml", "at least 8 workers"}},
       {"agon sweep stranger.toml", 2, {"set_for.quickstar", "did you mean \"quickstart\"?"}},
       {"agon sweep value.toml", 2, {"algorithm.batch_size is \"ten\""}},
       {"agon sweep huge.toml", 2, {"more than 10000 runs"}},
       {"agon sweep sweep.toml --set algorithm.batch_size=99999 --quiet --out x", 2, {"algorithm.batch_size is 99999"}},
       {"agon sweep sweep.toml --set algorithm.kappa=1", 2, {"algorithm.kappa is in the grid of sweep.toml"}},
       {"agon sweep sweep.toml --set run.seed=3", 2, {"change its `seeds`"}},
       {"agon compare nowhere", 3, {"nowhere", "run folder"}},
       {"agon compare", 2, {"RUN"}}});
}

TEST_F(SweepCli, ARunThatFailsDoesNotEndTheSweep) {
  put("diverging.toml", R"(
    base = "md-gan-ring-mlp"
    grid = {discriminator.learning_rate = [0.001, 1000.0, 0.002]}
    [set]
    run = {iterations = 8, threads = 1, sample_every = 0, evaluate_every = 0, log_every = 1}
    world.workers = 3
    gan.loss = "least-squares"
    discriminator.optimizer = "sgd"
  )");
  const fs::path runs = folder_ / "runs/diverging", failed = runs / "learning-rate-1000.0_seed-1";
  const auto times = [&] {
    std::vector<fs::file_time_type> list;
    for (const char* rate : {"0.001", "1000.0", "0.002"})
      list.push_back(fs::last_write_time(runs / ("learning-rate-" + std::string(rate) + "_seed-1") / "config.toml"));
    return list;
  };
  const auto expect_failure = [&](const std::string& command) {
    const Outcome outcome = run(command);
    EXPECT_EQ(outcome.code, 4) << outcome.err;
    EXPECT_NE(outcome.err.find("agon: 1 of 3 runs failed (use --retry to resume them); run learning-rate-1000.0_seed-1 "
                               "of diverging.toml: training diverged"),
              std::string::npos)
        << outcome.err;
    EXPECT_NE(outcome.out.find("failed"), std::string::npos) << outcome.out;
    const auto table = csv("runs/diverging/sweep.csv");
    ASSERT_EQ(table.size(), 4u);
    for (size_t row = 1; row < 4; ++row) {
      EXPECT_EQ(table[row][1], row == 2 ? "0" : "1") << "ended";
      EXPECT_EQ(table[row][2], row == 2 ? "1" : "0") << "failed";
    }
    EXPECT_TRUE(fs::exists(runs / "sweep.html"));
    EXPECT_TRUE(fs::exists(failed / "failure.txt"));
  };
  expect_failure("agon sweep diverging.toml");
  EXPECT_NE(contents(failed / "failure.txt").find("NaN or infinite"), std::string::npos);

  // Repeating the command only reports the failure. A failed run is retried with --retry, or if its folder is deleted.
  const auto first = times();
  expect_failure("agon sweep diverging.toml");
  EXPECT_EQ(times(), first);
  expect_failure("agon sweep diverging.toml --retry --quiet");
  const auto second = times();
  EXPECT_EQ(second[0], first[0]);
  EXPECT_GT(second[1], first[1]);
  fs::remove_all(failed);
  expect_failure("agon sweep diverging.toml --quiet");
  EXPECT_EQ(times()[2], first[2]);
}

TEST_F(SweepCli, RecognizesItsRunsWithNamedDataAndSites) {
  ASSERT_EQ(run("mkdir data && agon data synth ring data/points.safetensors").code, 0);
  put_small();
  const std::string command = "agon sweep sweep.toml --data points --set run.iterations=2";
  ASSERT_EQ(run(command).code, 0);
  const Outcome again = run(command);
  EXPECT_EQ(again.code, 0) << again.err;
  EXPECT_NE(again.err.find("run 8 of 8: kappa-log_swap-epochs-0.1_seed-2, already finished"), std::string::npos);
  // data.sites determines the number of workers.
  ASSERT_EQ(run("agon data split data/points.safetensors sites --workers 2").code, 0);
  const std::string of_sites = "agon sweep sweep.toml --out at-sites --set data.sites=sites --set run.iterations=2";
  for (int i = 0; i < 2; ++i) {
    const Outcome at_sites = run(of_sites);
    EXPECT_EQ(at_sites.code, 0) << at_sites.err;
  }
}

TEST_F(SweepCli, ComparesRuns) {
  const std::string common = "--iterations 20 --quiet --set run.evaluate_every=20 --set eval.samples=200 ";
  ASSERT_EQ(run("agon train " + kSmall + common + "--out a").code, 0);
  ASSERT_EQ(run("agon train " + kSmall + common + "--set algorithm.kappa=1 --seed 7 --out b").code, 0);
  const Outcome text = run("agon compare a b");
  ASSERT_EQ(text.code, 0) << text.err;
  for (const char* word :
       {"algorithm.kappa", "run.seed", "modes", "bytes", "seconds_training", "seconds_evaluating", "weights_hash"})
    EXPECT_NE(text.out.find(word), std::string::npos) << word;
  EXPECT_EQ(text.out.find("algorithm.batch_size"), std::string::npos) << "the same for both";

  const json runs = json::parse(run("agon compare a b --json").last_line());
  ASSERT_EQ(runs.size(), 2u);
  for (size_t i = 0; i < 2; ++i) {
    const std::string folder = i == 0 ? "a" : "b";
    const json summary = json::parse(contents(folder_ / folder / "summary.json"));
    EXPECT_EQ(runs[i]["run"], folder);
    EXPECT_EQ(runs[i]["modes"], summary["scores"]["modes"]);
    EXPECT_EQ(runs[i]["traffic"], summary["traffic"]);
    for (const char* seconds : {"seconds_training", "seconds_evaluating"})
      EXPECT_EQ(runs[i][seconds], summary[seconds]);
    EXPECT_EQ(runs[i]["worker_bytes"], summary["worker_bytes"]);
    EXPECT_EQ(runs[i]["generator_flops_at_worker"], 0) << "MD-GAN's workers have no generator";
  }
  EXPECT_EQ(runs[0]["settings"]["algorithm.kappa"], "log");
  EXPECT_EQ(runs[1]["settings"]["run.seed"], 7);
  EXPECT_FALSE(runs[0]["settings"].contains("world.workers"));

  // The position of a run without scores does not affect the table.
  ASSERT_EQ(run("agon train " + kSmall + common + "--set run.evaluate_every=0 --seed 3 --out none").code, 0);
  ASSERT_EQ(run("agon compare none a b --out first").code, 0);
  ASSERT_EQ(run("agon compare a none b --out second").code, 0);
  EXPECT_EQ(contents(folder_ / "first.tex"), contents(folder_ / "second.tex"));
  ASSERT_EQ(run("agon compare a b --out third.html").code, 0);
  EXPECT_TRUE(fs::exists(folder_ / "third.html") && fs::exists(folder_ / "third.csv"));
  EXPECT_EQ(run("agon compare a b --out a/").code, 2);
}

TEST_F(SweepCli, ChartsHaveRoomForNamesAndNumbers) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out a").code, 0);
  fs::copy(folder_ / "a", folder_ / "b", fs::copy_options::recursive);
  put("b/config.toml", std::regex_replace(contents(folder_ / "a/config.toml"), std::regex("path = \"ring\""),
                                          "path = \"a name as long as a sentence\""));
  json summary = json::parse(contents(folder_ / "a/summary.json"));
  summary["flops"]["generator_at_worker_per_iteration"] = 2e9;
  put("b/summary.json", summary.dump());
  const Outcome outcome = run("agon compare --out table a b");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const std::string page = contents(folder_ / "table.html");
  for (const char* part :
       {"<title>data.path = a name as long as a sentence</title>data.path = a…as a sentence</text>", ">3e9</text>"})
    EXPECT_NE(page.find(part), std::string::npos) << part;
}

TEST_F(SweepCli, TestsSignificanceOverSeeds) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out runs/model").code, 0);
  const auto config = contents(folder_ / "runs/model/config.toml");
  // (fd, ms) by algorithm and seed. The expected p-values are from scipy.stats.ttest_rel.
  const std::map<std::string, std::vector<std::pair<double, double>>> scores = {
      {"md-gan", {{10, 9.0}, {11, 9.1}, {12, 9.2}, {13, 9.5}}},
      {"fl-gan", {{14, 9.1}, {14, 9.0}, {17, 9.1}, {16, 9.2}}},
      {"local", {{20, 5.0}, {22, 5.2}, {25, 5.1}, {23, 5.6}}}};
  std::string folders;
  for (const auto& [algorithm, by_seed] : scores)
    for (size_t seed = 0; seed < by_seed.size(); ++seed) {
      const std::string name = algorithm + "-" + std::to_string(seed);
      fs::copy(folder_ / "runs/model", folder_ / "runs" / name, fs::copy_options::recursive);
      std::string own = std::regex_replace(config, std::regex("name = \"md-gan\""), "name = \"" + algorithm + "\"");
      own = std::regex_replace(own, std::regex("seed = 1"), "seed = " + std::to_string(seed));
      own = std::regex_replace(own, std::regex("threads = 1"), "threads = " + std::to_string(seed + 1));
      put("runs/" + name + "/config.toml", own);
      json summary = json::parse(contents(folder_ / "runs" / name / "summary.json"));
      summary["scores"] = {{"fd", by_seed[seed].first}, {"ms", by_seed[seed].second}};
      summary["seconds_simulated"] = seed == 0 ? 0.1 + 0.2 : 0.3;  // Equal up to rounding.
      put("runs/" + name + "/summary.json", summary.dump());
      folders += " runs/" + name;
    }
  const Outcome outcome = run("agon compare --out table" + folders);
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const auto table = csv("table.csv");
  ASSERT_EQ(table.size(), 4u);
  const auto cell = [&](const std::string& algorithm, const std::string& column) {
    const auto at = static_cast<size_t>(std::find(table[0].begin(), table[0].end(), column) - table[0].begin());
    for (const auto& row : table)
      if (row[0] == algorithm) return row.at(at);
    return std::string("no such row");
  };
  EXPECT_EQ(cell("md-gan", "fd"), "11.5");
  EXPECT_EQ(cell("md-gan", "fd_p"), "") << "the best";
  EXPECT_NEAR(std::stod(cell("fl-gan", "fd_p")), 0.004332063098594584, 1e-9);
  EXPECT_NEAR(std::stod(cell("fl-gan", "ms_p")), 0.308068009250357, 1e-9);
  EXPECT_NEAR(std::stod(cell("local", "ms_p")), 3.849991817334018e-06, 1e-9);
  const std::string latex = contents(folder_ / "table.tex"), page = contents(folder_ / "table.html");
  EXPECT_NE(latex.find("fl-gan & $15.2 \\pm 1.5$ & $\\mathbf{9.100 \\pm 0.082}$"), std::string::npos) << latex;
  EXPECT_NE(
      page.find("ms is best with md-gan; a paired t-test over 4 seeds finds no significant difference from fl-gan"),
      std::string::npos);

  // Two seeds are too few for a test. A failed run is counted, and a missing key gets its default.
  fs::copy(folder_ / "runs/md-gan-3", folder_ / "runs/failed", fs::copy_options::recursive);
  fs::remove(folder_ / "runs/failed/summary.json");
  put("runs/failed/failure.txt", "the loss is not a number");
  put("runs/md-gan-1/config.toml",
      std::regex_replace(contents(folder_ / "runs/md-gan-1/config.toml"), std::regex("\nalpha = [^\n]*"), ""));
  const Outcome two = run("agon compare --out two runs/md-gan-0 runs/md-gan-1 runs/failed runs/local-0 runs/local-1");
  EXPECT_EQ(two.code, 0) << two.err;
  EXPECT_NE(two.err.find("runs/failed failed: the loss is not a number"), std::string::npos) << two.err;
  const auto pairs = csv("two.csv");
  ASSERT_EQ(pairs.size(), 3u);
  EXPECT_EQ(std::ranges::count(pairs[0], "fd_p"), 0);
  EXPECT_EQ(std::vector(pairs[1].begin(), pairs[1].begin() + 3), (std::vector<std::string>{"md-gan", "2", "1"}));
  EXPECT_NE(contents(folder_ / "two.tex").find("local & 2 & $21.0 \\pm 1.4{}^\\dagger$"), std::string::npos)
      << contents(folder_ / "two.tex");

  ASSERT_EQ(run("agon compare --out again runs/failed runs/md-gan-3").code, 0)
      << "a successful repeat replaces a failure";
  const auto again = csv("again.csv");
  EXPECT_EQ(again[1][0], "1") << "ended";
  EXPECT_EQ(again[1][1], "0") << "failed";

  // Neither an interrupted run nor a single seed can rank best. Very large and small numbers are valid LaTeX.
  for (const char* name : {"stopped", "lucky", "large"}) {
    fs::copy(folder_ / "runs/md-gan-3", folder_ / "runs" / name, fs::copy_options::recursive);
    json summary = json::parse(contents(folder_ / "runs" / name / "summary.json"));
    summary["interrupted"] = name == std::string("stopped");
    summary["scores"] = {{"fd", name == std::string("large") ? 12345 : 1}, {"ms", 1.25e-5}};
    put(std::string("runs/") + name + "/summary.json", summary.dump());
    const std::string own = contents(folder_ / "runs" / name / "config.toml");
    put(std::string("runs/") + name + "/config.toml",
        name == std::string("stopped")
            ? std::regex_replace(own, std::regex("seed = 3"), "seed = 9")
            : std::regex_replace(own, std::regex("name = \"md-gan\""), std::string("name = \"") + name + "\""));
  }
  const Outcome more = run("agon compare --out more runs/stopped runs/lucky runs/large" + folders);
  ASSERT_EQ(more.code, 0) << more.err;
  EXPECT_NE(more.err.find("runs/stopped is unfinished"), std::string::npos) << more.err;
  const std::string tex = contents(folder_ / "more.tex");
  EXPECT_NE(tex.find("md-gan & 4 & $\\mathbf{11.5 \\pm 1.3}$"), std::string::npos) << tex;
  EXPECT_NE(tex.find("large & 1 & $12{,}345{}^\\dagger$ & $1.25 \\cdot 10^{-5}{}^\\dagger$"), std::string::npos) << tex;
  EXPECT_NE(
      contents(folder_ / "more.html").find("significantly better than the others (p &lt; 0.05); not tested: lucky"),
      std::string::npos);

  // An extra seed makes fl-gan worse on average, although it is better on all common seeds. It then gets no p-value.
  fs::copy(folder_ / "runs/fl-gan-3", folder_ / "runs/fl-gan-4", fs::copy_options::recursive);
  put("runs/fl-gan-4/config.toml",
      std::regex_replace(contents(folder_ / "runs/fl-gan-4/config.toml"), std::regex("seed = 3"), "seed = 4"));
  json bad = json::parse(contents(folder_ / "runs/fl-gan-4/summary.json"));
  bad["scores"]["fd"] = 100;
  put("runs/fl-gan-4/summary.json", bad.dump());
  ASSERT_EQ(run("agon compare --out reversed runs/fl-gan-* runs/local-*").code, 0);
  const std::string reversed = contents(folder_ / "reversed.tex");
  EXPECT_NE(reversed.find("fl-gan & 5 & $32 \\pm 38{}^\\dagger$"), std::string::npos) << reversed;
  EXPECT_NE(reversed.find("local & 4 & $\\mathbf{22.5 \\pm 2.1}$"), std::string::npos) << reversed;

  // Scores from another feature extractor are ranked separately. An algorithm may lack a key, and the data may move.
  for (const std::string seed : {"0", "1", "2", "3"}) {
    json other = json::parse(contents(folder_ / ("runs/local-" + seed) / "summary.json"));
    other["scores"]["extractor_hash"] = "another";
    put("runs/local-" + seed + "/summary.json", other.dump());
    std::string own = contents(folder_ / ("runs/local-" + seed) / "config.toml");
    own = std::regex_replace(own, std::regex("path = \"ring\""), "path = \"/" + seed + "/ring\"");
    put("runs/local-" + seed + "/config.toml", std::regex_replace(own, std::regex("\nkappa = [^\n]*"), ""));
  }
  ASSERT_EQ(run("agon compare --out apart" + folders).code, 0);
  const std::string apart = contents(folder_ / "apart.tex");
  EXPECT_NE(apart.find("local & /0/ring & $\\mathbf{22.5 \\pm 2.1}$ & $\\mathbf{5.22 \\pm 0.26}$"), std::string::npos)
      << apart;

  // One seed has no standard deviation. Non-run folders are skipped, and differing feature extractors are named.
  fs::copy(folder_ / "runs/md-gan-0", folder_ / "runs/odd", fs::copy_options::recursive);
  put("runs/odd/config.toml", std::regex_replace(contents(folder_ / "runs/odd/config.toml"),
                                                 std::regex("path = \"ring\""), "path = \"[a]^{~}\""));
  json scored = json::parse(contents(folder_ / "runs/odd/summary.json"));
  for (const char* run : {"odd", "md-gan-0"}) {
    scored["scores"]["extractor_hash"] = run;
    put(std::string("runs/") + run + "/summary.json", scored.dump());
  }
  const Outcome few = run("mkdir runs/other; agon compare --out few runs/md-gan-0 runs/odd runs/other");
  EXPECT_EQ(few.code, 0) << few.err;
  EXPECT_NE(few.err.find("skipping runs/other"), std::string::npos) << few.err;
  EXPECT_NE(few.err.find("2 different feature extractors (md-gan-0, odd)"), std::string::npos) << few.err;
  const auto alone = csv("few.csv");
  EXPECT_EQ(alone[0][4], "fd_deviation");
  EXPECT_EQ(alone[1][4], "");
  EXPECT_NE(contents(folder_ / "few.tex").find("{}[a]\\textasciicircum{}\\{\\textasciitilde{}\\} & "),
            std::string::npos)
      << contents(folder_ / "few.tex");

  const Outcome twice = run("agon compare --out table runs/local-0 runs/local-0");
  EXPECT_EQ(twice.code, 0) << twice.err;
  EXPECT_NE(twice.err.find("skipping runs/local-0: it has the same settings and seed as"), std::string::npos)
      << twice.err;
  EXPECT_EQ(csv("table.csv")[1][0], "1") << "run";
}

}  // namespace sweep_test
}  // namespace agon::command_line
