// Multi-process runs over MPI, gRPC and NCCL: bitwise identical results, checkpoints and fault tolerance.
#include <array>
#include <random>

#include "tests/support/command_line.h"

namespace agon::command_line {
namespace processes_test {

class Processes : public Cli {
 protected:
  void SetUp() override {
    Cli::SetUp();
    if (!fs::exists(build_folder() + "/lib/libagon_grpc.so")) GTEST_SKIP() << "this build has no gRPC plugin";
    detect_leaks_ = false;
    if (!needs_mpi()) return;
    if (!fs::exists(build_folder() + "/lib/libagon_mpi.so")) GTEST_SKIP() << "this build has no MPI plugin";
    if (std::system("command -v mpirun >/dev/null") != 0) GTEST_SKIP() << "there is no mpirun here";
    for (const char* name : {"OMPI_ALLOW_RUN_AS_ROOT", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "OMPI_MCA_orte_execute_quiet",
                             "OMPI_MCA_mpi_yield_when_idle"})
      setenv(name, "1", 1);
  }
  virtual bool needs_mpi() const { return true; }
  /// Runs `agon ARGUMENTS` directly, or in several processes over MPI or gRPC with a time limit.
  Outcome agon(int processes, const std::string& arguments, const std::string& over = "mpi") {
    const std::string program = "'" + build_folder() + "/bin/agon' ", many = std::to_string(processes);
    const std::string by = over == "mpi" ? "mpirun --oversubscribe --bind-to none -n " + many + " " + program
                                         : program + "launch --over grpc --ranks " + many + " -- ";
    return run(processes == 1 ? program + arguments : "timeout -s KILL 120 " + by + arguments);
  }
  json trained(int processes, const std::string& arguments, const std::string& over = "mpi") {
    const Outcome outcome = agon(processes, "train " + arguments + " --json --quiet", over);
    EXPECT_EQ(outcome.code, 0) << processes << " processes: " << outcome.err;
    if (outcome.code != 0) return {};
    EXPECT_EQ(std::count(outcome.out.begin(), outcome.out.end(), '\n'), 1) << "only the server's process prints";
    return json::parse(outcome.last_line());
  }
  /// Launches three ranks and sends `signal` to `rank` once training has started.
  Outcome run_with_failure(int rank, int signal, const std::string& over, const std::string& settings) {
    const pid_t launcher = start(fmt::format(
        "agon launch --ranks 3 --over {} -- train md-gan-ring-mlp --set world.timeout={} --out run --json {}", over,
        signal == SIGSTOP ? kExpiringTimeout : kLongTimeout, settings));
    wait_for([&] { return has_ended(launcher) || fs::exists(folder_ / "run/metrics.jsonl"); });
    const pid_t victim = process(rank);
    wait_for([&] {
      return has_ended(launcher) || contents(folder_ / "run/metrics.jsonl").find("\"log\"") != std::string::npos;
    });
    EXPECT_GT(victim, 0) << "no process " << rank;
    if (victim > 0) kill(victim, signal);
    return finish(launcher);
  }
  /// Returns the PID of `rank` in this test's run, or -1.
  pid_t process(int rank) {
    const std::string mine = "AGON_CACHE=" + (folder_ / "cache").string();
    const std::string name_of_rank = needs_mpi() ? "OMPI_COMM_WORLD_RANK" : "RANK";
    const std::string wanted = name_of_rank + "=" + std::to_string(rank);
    for (const auto& entry : fs::directory_iterator("/proc")) {
      const std::string name = entry.path().filename().string();
      if (name.find_first_not_of("0123456789") != std::string::npos) continue;
      const std::string environment = '\0' + contents(entry.path() / "environ");
      if (environment.find('\0' + mine + '\0') != std::string::npos &&
          environment.find('\0' + wanted + '\0') != std::string::npos)
        return std::stoi(name);
    }
    return -1;
  }
};

const std::string kSmall = "--set run.evaluate_every=6 --set eval.samples=200 --set run.log_every=3 ";

/// Rows with kFew run over gRPC, which starts faster. All others use mpirun.
const std::vector<int> kFew = {3};
const std::vector<int> kMany = {3, 6};

struct Row {
  const char* preset;
  std::string settings;
  std::vector<int> processes = kFew;  ///< world sizes to compare with a single process
};

TEST_F(Processes, MatchSingleProcessBitwise) {
  ASSERT_EQ(run("agon data synth strokes small.safetensors --count 600").code, 0);
  const std::string images = "--data small.safetensors --set run.evaluate_every=0 ";
  const std::string grid = "--set algorithm.fitness_batches=2 --set data.fraction=0.004 ";
  for (const Row& row :
       {Row{"md-gan-ring-mlp", "--set algorithm.swap_epochs=0.04 --set algorithm.swap_optimizer_state=transfer", kMany},
        Row{"md-gan-ring-mlp", "--set world.workers=10 --set algorithm.swap_epochs=0.04", {11}},
        Row{"md-gan-strokes-mlp", images + "--set algorithm.kappa=3 --set world.ranks=[2,1,0,1,2] --set "
                                           "world.crash='[\"3:1\", \"7:0\"]' --set world.join='[\"9:1\"]'"},
        Row{"md-gan-strokes-mlp", images +
                                      "--set algorithm.compress_batches=int8 --set algorithm.compress_feedback=top-k "
                                      "--set algorithm.topk_fraction=0.05 --set world.ranks=[1,1,1,2,2]"},
        Row{"md-gan-strokes-mlp", images +
                                      "--set algorithm.compress_batches=bf16 --set algorithm.compress_feedback=int8 "
                                      "--set world.crash='[\"4:3\"]'"},
        Row{"md-gan-strokes-mlp", images + "--set algorithm.kappa=2 --set world.ranks=[1,1,1,2,2]"},
        Row{"md-gan-strokes-mlp", images + "--set algorithm.scatter=class-aware --set world.ranks=[1,1,1,2,2] --set "
                                           "world.crash='[\"3:1\", \"7:0\"]' --set world.join='[\"9:1\"]'"},
        Row{"md-gan-ring-mlp",
            "--set algorithm.discriminators=3 --set algorithm.swap_optimizer_state=transfer --set "
            "algorithm.swap_epochs=0.02 --set gan.shared_init=false"},
        Row{"md-gan-ring-mlp",
            "--set algorithm.discriminators=1 --set algorithm.swap_optimizer_state=reset --set "
            "algorithm.swap_epochs=0.015"},
        Row{"gossip-ring-mlp",
            "--set algorithm.round_iterations=4 --set algorithm.optimizer_state=reset --set "
            "algorithm.workers_per_chunk=2 "
            "--set gan.shared_init=false"},
        Row{"fl-gan-ring-mlp", "--set algorithm.round_iterations=5 --set algorithm.optimizer_state=average", kMany},
        Row{"gossip-ind-ring-mlp",
            "--set algorithm.round_iterations=3 --set gan.shared_init=false --set world.crash='[\"5:2\"]'", kMany},
        Row{"all-reduce-ring-mlp", "--set world.ranks=[2,0,1,1,0]"},
        Row{"gossip-ring-mlp", "--set algorithm.round_iterations=3 --set world.ranks=[1,2,0,2,1]"},
        Row{"ren-serial-ring-mlp", "--set algorithm.schedule=round-robin --set algorithm.client_fraction=0.6", kMany},
        Row{"md-gan-ring-mlp", "--set gan.loss=relativistic --set world.crash='[\"4:3\", \"5:0\"]'"},
        Row{"ren-parallel-strokes-mlp", images + "--set algorithm.model_bits=16 --set world.crash='[\"4:3\"]'"},
        Row{"md-gan-async-ring-mlp", "--set algorithm.swap_epochs=0.01 --set algorithm.swap_optimizer_state=transfer"},
        Row{"md-gan-async-strokes-mlp",
            images + "--set world.ranks=[2,1,0,1,2] --set world.crash='[\"3:1\", \"7:0\"]' --set "
                     "world.join='[\"9:1\"]'"},
        Row{"md-gan-async-ring-mlp", "--set world.workers=3 --set world.crash_every=4 --set world.join='[\"4:1\"]'"},
        Row{"ua-gan-strokes-mlp",
            images + "--set data.partition=skew --set data.skew=60 --set world.ranks=[2,1,0,1,2] --set "
                     "world.crash='[\"4:3\"]' --set world.join='[\"9:1\"]'"},
        Row{"f2u-ring-mlp", "--set world.ranks=[1,1,1,2,2]"},
        Row{"f2u-ring-mlp", "--set algorithm.name=cyclic --set algorithm.model_bits=16", kMany},
        Row{"fegan-ring-mlp", "--set algorithm.round_iterations=3 --set algorithm.client_fraction=0.4", kMany},
        Row{"lipizzaner-ring-mlp", grid + "--set algorithm.rate_mutation=0.3 --set algorithm.mixture_sigma=0.3", kMany},
        Row{"lipizzaner-ring-mlp", grid + "--set world.workers=6 --set algorithm.mustangs=true "
                                          "--set world.ranks=[0,2,1,1,0,2] --set world.crash='[\"3:1\", \"8:5\"]' "
                                          "--set world.join='[\"5:1\"]'"}}) {
    SCOPED_TRACE(row.preset);
    std::vector<int> counts = row.processes;
    counts.insert(counts.begin(), 1);
    json one;
    std::vector<json> losses;
    for (const int processes : counts) {
      const std::string out = std::string(row.preset) + "-" + std::to_string(processes);
      const json summary = trained(
          processes,
          std::string(row.preset) + " --iterations 12 --set world.workers=5 " + kSmall + row.settings + " --out " + out,
          row.processes == kFew ? "grpc" : "mpi");
      if (processes == 1) one = summary, losses = logged_losses(folder_ / out);
      EXPECT_EQ(logged_losses(folder_ / out), losses) << processes << " processes";
      for (const char* same : {"weights_hash", "traffic", "scores", "seconds_simulated", "events", "iterations"}) {
        EXPECT_TRUE(one.contains(same)) << same;
        EXPECT_EQ(summary[same], one[same]) << processes << " processes: " << same;
      }
      fs::remove_all(folder_ / out);
    }
  }
}

TEST_F(Processes, ResumeWithDifferentWorldSize) {
  for (const char* preset : {"md-gan-ring-mlp --set algorithm.swap_epochs=0.04", "md-gan-async-ring-mlp",
                             "md-gan-ring-mlp --set algorithm.compress_feedback=int8",
                             "md-gan-ring-mlp --set algorithm.discriminators=2 --set "
                             "algorithm.swap_optimizer_state=transfer --set algorithm.swap_epochs=0.02",
                             "lipizzaner-ring-mlp --set algorithm.fitness_batches=2 --set data.fraction=0.004"}) {
    SCOPED_TRACE(preset);
    const std::string start = preset + std::string(" --set world.workers=5 ") + kSmall;
    const json whole = trained(1, start + "--iterations 12 --out whole");
    trained(3, start + "--iterations 7 --out parts");
    trained(6, "--resume --out parts --iterations 10");
    const json last = trained(1, "--resume --out parts --iterations 12");
    for (const char* same : {"weights_hash", "traffic", "scores", "seconds_simulated"})
      EXPECT_EQ(last[same], whole[same]) << same;
    fs::remove_all(folder_ / "whole");
    fs::remove_all(folder_ / "parts");
  }
}

class WithoutMpi : public Processes {
  bool needs_mpi() const override { return false; }
};

TEST_F(WithoutMpi, MatchesSingleProcessAndLogsErrorsOnce) {
  const std::string start =
      "md-gan-ring-mlp --iterations 12 --set world.workers=5 --set algorithm.swap_epochs=0.04 " + kSmall;
  const json one = trained(1, start + "--out one");
  for (const int processes : {2, 6}) {
    const json several = trained(processes, start + "--out several", "grpc");
    for (const char* same : {"weights_hash", "traffic", "scores", "seconds_simulated", "events", "iterations"})
      EXPECT_EQ(several[same], one[same]) << processes << " processes: " << same;
    fs::remove_all(folder_ / "several");
  }
  for (const auto& [arguments, code, message] :
       {std::tuple{"md-gan-ring-mlp --set algorithm.batch_size=0", 2, "algorithm.batch_size"},
        {"md-gan-ring-mlp --data nowhere", 3, "nowhere"}}) {
    const Outcome outcome = agon(3, std::string("train --quiet ") + arguments, "grpc");
    EXPECT_EQ(outcome.code, code) << outcome.err;
    EXPECT_NE(outcome.err.find(message), std::string::npos) << outcome.err;
    EXPECT_EQ(outcome.err.find("agon: "), outcome.err.rfind("agon: ")) << "expected one message: " << outcome.err;
  }
}

TEST_F(WithoutMpi, ShardedCheckpointsAreAtomic) {
  const std::string start = "md-gan-ring-mlp --set world.workers=5 --set run.checkpoint_every=4 " + kSmall;
  const std::string expected = trained(1, start + "--iterations 12 --out whole")["weights_hash"];
  const auto files = [&] {
    std::vector<std::string> names;
    for (const auto& entry : fs::directory_iterator(folder_ / "run/checkpoints"))
      if (const std::string name = entry.path().filename().string(); !name.starts_with("generator-"))
        names.push_back(name);
    std::sort(names.begin(), names.end());
    return names;
  };
  // Returns the file names for checkpoints given as (iteration, number of ranks).
  const auto of = [](const std::vector<std::pair<int, int>>& checkpoints) {
    std::vector<std::string> names;
    for (const auto& [iteration, processes] : checkpoints) {
      const std::string stem =
          "iteration-" + std::string(iteration < 10 ? "00000000" : "0000000") + std::to_string(iteration);
      names.push_back(stem + ".safetensors");
      for (int rank = 1; rank < processes; ++rank)
        names.push_back(stem + ".part-" + std::to_string(rank) + "-of-" + std::to_string(processes) + ".safetensors");
    }
    std::sort(names.begin(), names.end());
    return names;
  };
  const fs::path checkpoints = folder_ / "run/checkpoints";
  const std::string victim = "iteration-000000008.part-2-of-3.safetensors";
  struct Row {
    const char* name;
    std::function<void(const fs::path& part)> damage;
  };
  for (const Row& row :
       {Row{"whole", [](const fs::path&) {}}, Row{"missing", [](const fs::path& part) { fs::remove(part); }},
        Row{"truncated", [](const fs::path& part) { fs::resize_file(part, fs::file_size(part) - 1); }},
        Row{"of another checkpoint", [](const fs::path& part) {
              fs::copy_file(part.parent_path() / "iteration-000000004.part-2-of-3.safetensors", part,
                            fs::copy_options::overwrite_existing);
            }}}) {
    SCOPED_TRACE(row.name);
    fs::remove_all(folder_ / "run");
    trained(3, start + "--iterations 8 --out run", "grpc");
    ASSERT_EQ(files(), of({{4, 3}, {8, 3}}));
    // Simulate the leftovers of a run that was killed while writing its next checkpoint.
    fs::copy_file(checkpoints / victim, checkpoints / "iteration-000000009.part-2-of-3.safetensors");
    fs::copy_file(checkpoints / victim, checkpoints / ("." + victim + ".partial"));
    row.damage(checkpoints / victim);
    const Outcome resumed = agon(2, "train --resume --out run --iterations 12 --json", "grpc");
    ASSERT_EQ(resumed.code, 0) << resumed.err;
    EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"], expected);
    const bool whole = row.name == std::string("whole");
    EXPECT_EQ(resumed.err.find("skipped a damaged checkpoint") == std::string::npos, whole) << resumed.err;
    EXPECT_EQ(files(), of({{8, whole ? 3 : 2}, {12, 2}}));
  }

  // If a part cannot be written: one message, exit code 4, no partial files, and the previous checkpoint stays valid.
  fs::remove_all(folder_ / "run");
  trained(3, start + "--iterations 4 --out run", "grpc");
  fs::create_directories(checkpoints / victim / "in the way");
  const Outcome failed = agon(3, "train --resume --out run --iterations 12 --quiet", "grpc");
  EXPECT_EQ(failed.code, 4) << failed.err;
  EXPECT_NE(failed.err.find("part-2-of-3"), std::string::npos) << failed.err;
  EXPECT_EQ(failed.err.find("agon: "), failed.err.rfind("agon: ")) << failed.err;
  fs::remove_all(checkpoints / victim);
  EXPECT_EQ(files(), of({{4, 3}}));
  EXPECT_EQ(trained(1, "--resume --out run --iterations 12")["weights_hash"], expected);
}

TEST_F(WithoutMpi, SamplesFromShardedCheckpoint) {
  for (const std::string preset :
       {"md-gan-ring-mlp", "local-ring-mlp",
        "lipizzaner-ring-mlp --set data.fraction=0.004"}) {  // server generator, worker generator, mixture
    SCOPED_TRACE(preset);
    trained(3, preset + " --set world.workers=5 --iterations 8 --out run " + kSmall, "grpc");
    const std::string stem = "run/checkpoints/iteration-000000008.";
    for (const char* source : {"run", "run/checkpoints/iteration-000000008.safetensors"}) {
      const Outcome outcome = run("agon sample " + std::string(source) + " --count 500 --out " +
                                  (source == std::string("run") ? "run.png" : "checkpoint.png"));
      EXPECT_EQ(outcome.code, 0) << outcome.err;
    }
    EXPECT_TRUE(contents(folder_ / "run.png") == contents(folder_ / "checkpoint.png"));
    const Outcome eval = run("agon eval " + stem + "safetensors --data ring --samples 50");
    EXPECT_EQ(eval.code, 0) << eval.err;
    const Outcome part = run("agon sample " + stem + "part-1-of-3.safetensors --count 4 --out part.png");
    EXPECT_EQ(part.code, 3);
    EXPECT_NE(part.err.find("only a part of a checkpoint"), std::string::npos) << part.err;
    fs::remove_all(folder_ / "run");
  }
}

/// Runs over emulated NCCL, with one emulated GPU per rank.
class OverNccl : public WithoutMpi {
 protected:
  void SetUp() override {
    Cli::SetUp();
    setenv("TMPDIR", folder_.c_str(), 1);  // holds the emulated messages
    setenv("AGON_CUDA_ALGO", "tiles", 1);  // bitwise identical for any number of replicas
  }
  void TearDown() override {
    for (const char* name :
         {"TMPDIR", "AGON_CUDA_ALGO", "AGON_EMULATED_SHARED_GPU", "CUDA_EMULATION_NCCL_KILL", "AGON_SELF_CHECK"})
      unsetenv(name);
    Cli::TearDown();
  }
  /// Returns the number of NCCL communicators created so far, or of those whose folder has this file.
  int64_t connections(const std::string& file = "rank-1") const {
    int64_t count = 0;
    for (const auto& entry : fs::directory_iterator(folder_))
      count += entry.path().filename().string().starts_with("agon-nccl-") && fs::exists(entry.path() / file);
    return count;
  }
};

const std::string kTiny =
    "--set run.device=cuda-emulated --set run.sample_every=0 --set world.workers=4 --set algorithm.batch_size=4 "
    "--set generator.layers='[\"linear 8\", \"relu\", \"linear 2\"]' "
    "--set discriminator.layers='[\"linear 8\", \"leaky_relu 0.2\", \"linear heads\"]' ";

TEST_F(OverNccl, MatchesSingleProcessBitwise) {
  for (const char* row :
       {"md-gan-ring-mlp --iterations 6 --set algorithm.swap_epochs=0.002 --set "
        "algorithm.swap_optimizer_state=transfer",
        "fl-gan-ring-mlp --iterations 6 --set algorithm.round_iterations=3",
        "gossip-ring-mlp --iterations 6 --set algorithm.round_iterations=2 --set world.crash='[\"4:2\"]'"}) {
    SCOPED_TRACE(row);
    const std::string settings = std::string(row) + " --set run.evaluate_every=0 --set world.timeout=60 " + kTiny;
    const json one = trained(1, settings + "--out one");
    const int64_t before = connections();
    for (const int processes : {2, 3}) {
      const json several = trained(processes, settings + "--set world.transport=nccl --out several", "grpc");
      for (const char* same : {"weights_hash", "traffic", "events", "iterations"}) {
        EXPECT_TRUE(one.contains(same)) << same;
        EXPECT_EQ(several[same], one[same]) << processes << " processes: " << same;
      }
      fs::remove_all(folder_ / "several");
    }
    EXPECT_EQ(connections(), before + 2);
    fs::remove_all(folder_ / "one");
  }
}

TEST_F(OverNccl, RequiresOneGpuPerRank) {
  const std::string start = "md-gan-ring-mlp --iterations 2 --set run.evaluate_every=0 " + kTiny;
  const Outcome direct = agon(2, "train --json --out run " + start, "grpc");
  EXPECT_NE(direct.err.find("processes: 2, transport: nccl"), std::string::npos) << direct.err;
  EXPECT_EQ(json::parse(direct.last_line())["transport"], "nccl");
  EXPECT_EQ(connections(), 1) << "auto selects NCCL";
  setenv("AGON_EMULATED_SHARED_GPU", "1", 1);
  for (const std::string transport : {"auto", "host"}) {
    const Outcome staged =
        agon(2, "train --json --out " + transport + " --set world.transport=" + transport + " " + start, "grpc");
    EXPECT_EQ(json::parse(staged.last_line())["transport"], "grpc");
    EXPECT_EQ(staged.err.find("instead of NCCL, because 2 ranks run on 1 GPU") != std::string::npos,
              transport == "auto")
        << staged.err;
  }
  EXPECT_EQ(connections(), 1) << "auto avoids NCCL on a shared GPU";
  for (const auto& [processes, more, message] : {std::tuple{2, "", "ranks 0 and 1 share a GPU"},
                                                 {2, "--set run.device=cpu", "rank 0 runs on the"},
                                                 {1, "--set run.device=cpu", "rank 0 runs on the"}}) {
    const Outcome outcome =
        agon(processes, "train --quiet --out bad --set world.transport=nccl " + start + more, "grpc");
    EXPECT_EQ(outcome.code, 2) << outcome.err;
    EXPECT_NE(outcome.err.find("the transport is \"nccl\", but "), std::string::npos) << outcome.err;
    EXPECT_NE(outcome.err.find(message), std::string::npos) << outcome.err;
    EXPECT_EQ(outcome.err.find("agon: "), outcome.err.rfind("agon: ")) << "expected one message: " << outcome.err;
  }
}

// The emulation fills undelivered buffers with NaN, and the survivors' queued iterations then train on them.
TEST_F(OverNccl, NoWeightDependsOnAnUndeliveredBuffer) {
  struct Row {
    std::string settings;
    int groups;          // of NCCL calls that rank 1 survives
    int64_t checkpoint;  // the last one before that
  };
  for (const Row& row : {Row{"md-gan-ring-mlp --set algorithm.swap_epochs=0 --set generator.ema_decay=0.5", 20, 8},
                         Row{"md-gan-ring-mlp --set algorithm.swap_epochs=0", 27, 8},
                         Row{"all-reduce-ring-mlp --set world.all_reduce=ordered", 41, 8},
                         Row{"md-gan-ring-mlp --set algorithm.swap_epochs=0", 5, 0}}) {
    SCOPED_TRACE(row.settings + ", " + std::to_string(row.groups));
    const std::string settings = row.settings +
                                 " --iterations 20 --set run.checkpoint_every=8 --set run.log_every=4 "
                                 "--set run.evaluate_every=0 --set world.timeout=60 " +
                                 kTiny;
    const int64_t before = connections("poisoned-0");
    setenv("AGON_SELF_CHECK", "0", 1);  // Its groups would count.
    setenv("CUDA_EMULATION_NCCL_KILL", ("1:" + std::to_string(row.groups)).c_str(), 1);
    const json survived = trained(3, settings + "--out survived", "grpc");
    EXPECT_EQ(connections("poisoned-0"), before + 1);
    ASSERT_EQ(survived["events"].size(), 1u);
    EXPECT_EQ(survived["events"][0]["iteration"], row.checkpoint);
    // The same as if rank 1's worker had left at the checkpoint, or had never come.
    const std::string absence = row.checkpoint > 0 ? "world.crash='[\"8:2\"]'" : "world.join='[\"20:2\"]'";
    const json planned = trained(1, settings + "--out planned --set " + absence);
    EXPECT_EQ(survived["weights_hash"], planned["weights_hash"]);
    EXPECT_EQ(logged_losses(folder_ / "survived"), logged_losses(folder_ / "planned"));
    for (const char* run : {"survived", "planned"}) fs::remove_all(folder_ / run);
  }
}

TEST_F(OverNccl, ReconnectsAfterFailure) {
  for (const int signal : {SIGKILL, SIGSTOP}) {
    SCOPED_TRACE(signal);
    fs::remove_all(folder_ / "run");
    const int64_t before = connections();
    const Outcome outcome = run_with_failure(
        1, signal, "grpc", "--set world.transport=nccl --set run.log_every=2 --iterations 100 " + kTiny);
    ASSERT_EQ(outcome.code, 0) << outcome.err;
    const json summary = json::parse(outcome.last_line());
    EXPECT_EQ(summary["iterations"], 100);
    ASSERT_EQ(summary["events"].size(), 1u) << outcome.err;
    EXPECT_EQ(summary["events"][0]["worker"], 2);
    EXPECT_EQ(connections(), before + 2) << "three processes, then two";
  }
}

/// Tests process failures during training, over MPI and gRPC.
class Failures : public Processes, public testing::WithParamInterface<const char*> {
 protected:
  bool needs_mpi() const override { return GetParam() == std::string("mpi"); }
  Outcome fail_with_six_workers(int rank, int signal, const std::string& settings) {
    return run_with_failure(rank, signal, GetParam(), "--set world.workers=6 --set run.log_every=50 " + settings);
  }
};

TEST_P(Failures, RemoveKilledOrSuspendedWorkers) {
  for (const int signal : {SIGKILL, SIGSTOP}) {
    SCOPED_TRACE(signal);
    fs::remove_all(folder_ / "run");
    const Outcome outcome = fail_with_six_workers(1, signal, "--iterations 800 --set run.evaluate_every=400");
    ASSERT_EQ(outcome.code, 0) << outcome.err;
    const json summary = json::parse(outcome.last_line());
    EXPECT_EQ(summary["iterations"], 800);
    ASSERT_EQ(summary["events"].size(), 2u) << outcome.err;
    for (const int i : {0, 1}) {
      EXPECT_EQ(summary["events"][i]["worker"], 2 + i);
      EXPECT_EQ(summary["events"][i]["kind"], "lost");
    }
    EXPECT_NE(outcome.err.find("worker 2 lost at iteration"), std::string::npos) << outcome.err;
    const std::string metrics = contents(folder_ / "run/metrics.jsonl");
    EXPECT_NE(metrics.find("\"event\":\"lost\""), std::string::npos);
    EXPECT_NE(metrics.find("\"iteration\":800"), std::string::npos);
    EXPECT_TRUE(wait_for([&] { return process(1) < 0; })) << "the stopped process is still there";
  }
}

TEST_F(WithoutMpi, FailureKeepsTrainingTime) {
  const pid_t launcher = start(
      "agon launch --ranks 3 --over grpc -- train md-gan-ring-mlp --out run --json --iterations 10000000 "
      "--set run.log_every=0 --set run.evaluate_every=0 --set run.sample_every=0 --set run.checkpoint_every=0");
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "run/metrics.jsonl"); }));
  EXPECT_TRUE(wait_until_busy(process(0)));
  std::this_thread::sleep_for(std::chrono::milliseconds(1500));  // the time that must be counted
  kill(process(1), SIGKILL);
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "stderr").find("lost at iteration") != std::string::npos; }));
  kill(launcher, SIGTERM);
  const Outcome outcome = finish(launcher);
  ASSERT_EQ(outcome.code, 128 + SIGTERM) << outcome.err;
  EXPECT_GT(json::parse(outcome.last_line())["seconds_training"], 1.5);
}

TEST_F(WithoutMpi, StatefulAlgorithmsSurviveFailure) {
  for (const char* settings : {"--set algorithm.name=md-gan-async --set algorithm.swap_epochs=0.01 ",
                               "--set algorithm.discriminators=4 --set algorithm.swap_optimizer_state=transfer --set "
                               "algorithm.swap_epochs=0.004 "}) {
    SCOPED_TRACE(settings);
    for (const char* run : {"run", "copy"}) fs::remove_all(folder_ / run);
    const Outcome outcome = run_with_failure(
        1, SIGKILL, "grpc", settings + std::string("--set world.workers=6 --set run.log_every=50 --iterations 1000"));
    ASSERT_EQ(outcome.code, 0) << outcome.err;
    const json summary = json::parse(outcome.last_line());
    EXPECT_EQ(summary["iterations"], 1000);
    ASSERT_EQ(summary["events"].size(), 2u) << outcome.err;
    for (const int i : {0, 1}) EXPECT_EQ(summary["events"][i]["worker"], 2 + i);
    // The checkpoint records the surviving workers and their pending batches.
    fs::copy(folder_ / "run", folder_ / "copy", fs::copy_options::recursive);
    const json one = trained(1, "--resume --out run --iterations 1050");
    const json three = trained(3, "--resume --out copy --iterations 1050", "grpc");
    EXPECT_EQ(one["events"], summary["events"]);
    for (const char* same : {"weights_hash", "traffic", "seconds_simulated", "events"})
      EXPECT_EQ(three[same], one[same]) << same;
  }
}

TEST_P(Failures, SignalOnAnyRankAbortsLongIteration) {
  const json whole = trained(1, kEpochs + "--iterations 3 --out whole");
  for (const int rank : {-1, 2}) {  // -1: the launcher, which forwards the signal to all ranks
    SCOPED_TRACE(rank);
    fs::remove_all(folder_ / "run");
    trained(1, kEpochs + "--iterations 2 --out run");
    const pid_t launcher = start("agon launch --ranks 3 --over " + std::string(GetParam()) +
                                 " -- train --resume --out run --iterations 3 " + kForMinutes);
    ASSERT_TRUE(wait_for([&] { return contents(folder_ / "stderr").find("resuming from") != std::string::npos; }));
    EXPECT_TRUE(wait_until_busy(process(0)));
    const Outcome outcome = stop(launcher, rank < 0 ? launcher : process(rank), SIGTERM);
    EXPECT_EQ(outcome.code, 128 + SIGTERM) << outcome.err;
    EXPECT_NE(outcome.err.find("did not finish in time"), std::string::npos) << outcome.err;
    const json resumed = trained(1, "--resume --out run --iterations 3 " + kAgain);
    EXPECT_EQ(resumed["weights_hash"], whole["weights_hash"]);
    EXPECT_EQ(resumed["events"], json::array()) << "no rank failed";
  }
}

/// Ctrl-Z and fg suspend all ranks for longer than the timeout. The kernel ignores them in an orphaned process group.
TEST_P(Failures, SuspendingAllRanksIsNoFailure) {
  const std::string settings = "md-gan-ring-mlp --set world.workers=4 --set run.log_every=50 --iterations 1000 ";
  const pid_t launcher = start("agon launch --ranks 3 --over " + std::string(GetParam()) + " -- train " + settings +
                               fmt::format("--set world.timeout={} --out run --json", kExpiringTimeout));
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "run/metrics.jsonl").find("\"log\"") != std::string::npos; }));
  kill(launcher, SIGTSTP);
  std::this_thread::sleep_for(std::chrono::seconds(2 * kExpiringTimeout + 1));
  kill(launcher, SIGCONT);
  const Outcome outcome = finish(launcher);
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_EQ(json::parse(outcome.last_line())["events"], json::array()) << outcome.err;
}

TEST_P(Failures, ServerFailureLeavesValidCheckpoint) {
  const Outcome outcome = fail_with_six_workers(0, SIGKILL, "--iterations 10000000 --set run.checkpoint_every=20");
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.err.find("agon: lost the connection to the server (rank 0)"), std::string::npos) << outcome.err;
  const std::string later = fmt::format(" --iterations {}", logged_losses(folder_ / "run").back()[0].get<int>() + 100);
  const json resumed = trained(needs_mpi() ? 2 : 1, "--resume --out run" + later);
  const json whole = trained(1, "md-gan-ring-mlp --set world.workers=6 --out whole" + later);
  EXPECT_EQ(resumed["weights_hash"], whole["weights_hash"]);
  EXPECT_EQ(resumed["traffic"], whole["traffic"]);
}

INSTANTIATE_TEST_SUITE_P(Over, Failures, testing::Values("mpi", "grpc"), [](const auto& info) { return info.param; });

/// Injects faults at any moment, including startup and shutdown. Every run must end within a time limit.
class FaultInjection : public Failures {
 protected:
  void SetUp() override {
    Failures::SetUp();
    fs::create_directory(folder_ / "tmp");
    setenv("TMPDIR", (folder_ / "tmp").c_str(), 1);
  }
  void TearDown() override {
    unsetenv("TMPDIR");
    Failures::TearDown();
  }

  enum class Kind { kKill, kStop, kPause };
  struct InjectedFault {
    Kind kind;
    int rank;
    std::function<bool()> due;  ///< polled every millisecond once the process exists
    double pause = 0;           ///< seconds
  };

  /// Runs three ranks with a fault. Checks that all exit in time and leave no temporary files. The timeout may be
  /// short, because expect_consistent() also holds if a healthy rank is evicted.
  Outcome inject(const InjectedFault& what, const std::string& settings = "") {
    fs::remove_all(folder_ / "run");
    const pid_t launcher = start(std::string("agon launch --ranks 3 --over ") + GetParam() + " -- train " + kRun +
                                 "--set world.timeout=1 --out run --json --quiet " + settings);
    pid_t victim = -1;
    const auto wait_until = [&](const std::function<bool()>& ready) {
      while (!has_ended(launcher) && !ready()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    };
    wait_until([&] { return (victim = process(what.rank)) > 0; });
    wait_until(what.due);
    if (victim > 0) kill(victim, what.kind == Kind::kKill ? SIGKILL : SIGSTOP);
    if (what.kind == Kind::kPause) {
      std::this_thread::sleep_for(std::chrono::duration<double>(what.pause));
      kill(victim, SIGCONT);
    }
    constexpr auto kLimit = std::chrono::seconds(40);
    const auto begin = std::chrono::steady_clock::now();
    wait_until([&] { return std::chrono::steady_clock::now() - begin > kLimit; });
    EXPECT_TRUE(has_ended(launcher)) << "it hangs";
    if (!has_ended(launcher)) kill(launcher, SIGKILL);
    const Outcome outcome = finish(launcher);
    for (const int rank : {0, 1, 2})
      EXPECT_TRUE(wait_for([&] { return process(rank) < 0; })) << "process " << rank << " is still there";
    EXPECT_TRUE(wait_for([&] { return fs::is_empty(folder_ / "tmp"); }));
    return outcome;
  }
  /// Expects a result, or exit code 4 with a message and a resumable run. If no worker failed, the weights must be
  /// bitwise identical to a single-process run.
  void expect_consistent(const Outcome& outcome) {
    const fs::path file = folder_ / "run/summary.json";
    json summary;
    if (outcome.code == 0) {
      ASSERT_FALSE(outcome.out.empty()) << outcome.err;
      summary = json::parse(outcome.last_line());
    } else {
      EXPECT_EQ(outcome.code, 4) << outcome.err;
      EXPECT_NE(outcome.err.find("agon: "), std::string::npos) << outcome.err;
      const Outcome resumed = run("agon train " + kRun + "--resume --out run --json --quiet");
      ASSERT_EQ(resumed.code, 0) << resumed.err;
      summary = json::parse(resumed.last_line());
    }
    EXPECT_EQ(summary["iterations"], 150);
    if (summary["events"].empty()) {
      EXPECT_EQ(summary["weights_hash"], reference_hash()) << outcome.err;
    }
  }
  std::string reference_hash() {
    static const std::string hash = trained(1, kRun + "--out undisturbed")["weights_hash"];
    return hash;
  }

  const std::string kRun =
      command_line::kSmall + "--iterations 150 --set run.evaluate_every=150 --set eval.samples=500 ";
};

TEST_P(FaultInjection, AtAnyMoment) {
  const char* wanted = std::getenv("AGON_DISTURBANCES");
  const int count = wanted ? std::atoi(wanted) : 10;
  const char* seed = std::getenv("AGON_DISTURBANCES_SEED");
  std::mt19937 random(seed ? std::atoi(seed) : 1);
  const auto uniform = [&](double max) { return std::uniform_real_distribution(0., max)(random); };
  const auto begin = std::chrono::steady_clock::now();
  expect_consistent(inject({Kind::kPause, 0, [] { return true; }}));
  const std::chrono::duration<double> whole = std::chrono::steady_clock::now() - begin;
  for (int i = 0; i < count && !HasFailure(); ++i) {
    const auto kind = static_cast<Kind>(random() % 3);
    const int rank = static_cast<int>(random() % 3);
    const double after = uniform(whole.count()), pause = uniform(2.5);
    SCOPED_TRACE(fmt::format("{}: {} process {} after {:.3f} of {:.3f} s, for {:.3f} s", i,
                             std::array{"kill", "stop", "pause"}[static_cast<size_t>(kind)], rank, after, whole.count(),
                             pause));
    const auto due = [after, start = std::chrono::steady_clock::now()] {
      return std::chrono::steady_clock::now() - start > std::chrono::duration<double>(after);
    };
    expect_consistent(inject({kind, rank, due, pause}));
  }
}

TEST_P(FaultInjection, AtCriticalMoments) {
  const auto at_once = [] { return true; };
  const auto at_the_end = [&] {  // the last evaluation is under way
    return contents(folder_ / "run/metrics.jsonl").find("\"iteration\":150") != std::string::npos;
  };
  const std::string long_end = "--set eval.samples=10000";
  for (const int rank : {0, 1}) expect_consistent(inject({Kind::kKill, rank, at_the_end}, long_end));
  expect_consistent(inject({Kind::kKill, 2, at_once}));
  expect_consistent(inject({Kind::kPause, 0, at_once, 4}));
  expect_consistent(inject({Kind::kStop, 0, at_once}));
  if (!needs_mpi()) return;
  const auto in_mpi = [&] {
    return contents(fmt::format("/proc/{}/maps", process(0))).find("libagon_mpi") != std::string::npos;
  };
  expect_consistent(inject({Kind::kStop, 0, in_mpi}));
}

TEST_P(FaultInjection, LauncherExitTerminatesAllRanks) {
  for (const int signal : {SIGTERM, SIGHUP, SIGKILL}) {
    SCOPED_TRACE(signal);
    fs::remove_all(folder_ / "run");
    const pid_t launcher =
        start(std::string("agon launch --ranks 3 --over ") + GetParam() + " -- train " + command_line::kSmall +
              "--set world.timeout=2 --set run.log_every=10 --iterations 10000000 --out run");  // expires before a stop
                                                                                                // is aborted
    ASSERT_TRUE(wait_for([&] { return contents(folder_ / "run/metrics.jsonl").find("\"log\"") != std::string::npos; }));
    kill(process(1), SIGSTOP);  // rank 1 hangs
    const Outcome outcome = stop(launcher, launcher, signal);
    EXPECT_EQ(outcome.code, 128 + signal) << outcome.err;
    EXPECT_TRUE(wait_for([&] { return process(0) < 0 && process(1) < 0 && process(2) < 0; }));
    EXPECT_TRUE(wait_for([&] { return fs::is_empty(folder_ / "tmp"); }));
  }
}

/// Starts the ranks manually, without a launcher.
TEST_F(WithoutMpi, RendezvousRejectsMismatchedProcesses) {
  const auto by_hand = [&](const std::string& first, const std::string& then) {
    return run("export MASTER_ADDR=127.0.0.1 MASTER_PORT=" + std::to_string(reserve_port()) +
               " WORLD_SIZE=2; (RANK=0 agon train " + command_line::kSmall +
               "--iterations 20 --json --quiet --out run " + first + ") & " + then + "wait $!");
  };
  const std::string other = "(RANK=1 agon train " + command_line::kSmall + "--iterations 20 --quiet --out run ";
  const Outcome differs = by_hand("", other + "--data grid); ");
  EXPECT_EQ(differs.code, 3) << differs.err;
  EXPECT_NE(differs.err.find("does not see the same data and settings as the run on rank 0"), std::string::npos)
      << differs.err;
  fs::remove_all(folder_ / "run");
  const Outcome faster = by_hand("", other + "--set discriminator.learning_rate=0.05); ");
  EXPECT_EQ(faster.code, 2) << faster.err;
  EXPECT_NE(faster.err.find("discriminator.learning_rate is 0.05 on rank 1, but 0.001"), std::string::npos)
      << faster.err;
  fs::remove_all(folder_ / "run");
  const Outcome missing_rank = by_hand("", "");
  EXPECT_NE(missing_rank.code, 0);
  EXPECT_NE(missing_rank.err.find("rendezvous timed out"), std::string::npos) << missing_rank.err;
  fs::remove_all(folder_ / "run");
  const Outcome foreign = by_hand("", "(export AGON_RUN=another; " + other + ")); " + other + "); ");
  EXPECT_EQ(foreign.code, 0) << foreign.err;
  EXPECT_NE(foreign.err.find("in use by another run"), std::string::npos) << foreign.err;
  EXPECT_EQ(json::parse(foreign.last_line())["weights_hash"],
            trained(1, command_line::kSmall + "--iterations 20 --out one")["weights_hash"]);
}

TEST_F(WithoutMpi, ResumesWithoutSharedFilesystem) {
  const auto train = [&](const std::string& arguments) {
    const std::string command = " agon train --quiet --json --out run " + arguments;
    return run("export MASTER_ADDR=127.0.0.1 MASTER_PORT=" + std::to_string(reserve_port()) + " WORLD_SIZE=2; " +
               "mkdir -p elsewhere; (cd elsewhere; RANK=1" + command + ") & RANK=0" + command + "; wait $!");
  };
  const Outcome begun = train(command_line::kSmall + "--iterations 10");
  ASSERT_EQ(begun.code, 0) << begun.err;
  const Outcome resumed = train("--resume --iterations 20");
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"],
            trained(1, command_line::kSmall + "--iterations 20 --out one")["weights_hash"]);
}

INSTANTIATE_TEST_SUITE_P(Over, FaultInjection, testing::Values("mpi", "grpc"),
                         [](const auto& info) { return info.param; });

TEST_F(Processes, LaunchRejectsBadArguments) {
  for (const auto& [words, message] : {std::pair{"--ranks 0 -- train md-gan-ring-mlp", "--ranks is 0"},
                                       {"--ranks 2 -- plan md-gan-ring-mlp", "only agon train"},
                                       {"--ranks 2 --over air -- train md-gan-ring-mlp", "expected mpi or grpc"}}) {
    const Outcome outcome = run(std::string("agon launch ") + words);
    EXPECT_EQ(outcome.code, 2) << outcome.err;
    EXPECT_NE(outcome.err.find(message), std::string::npos) << outcome.err;
  }
  const Outcome crowded = run("agon launch --ranks 4 -- train md-gan-ring-mlp --set world.workers=2");
  EXPECT_EQ(crowded.code, 2) << crowded.err;
  EXPECT_NE(crowded.err.find("agon: the run has 4 processes"), std::string::npos) << crowded.err;
  EXPECT_EQ(crowded.err.find("agon: "), crowded.err.rfind("agon: ")) << "expected one message: " << crowded.err;
  EXPECT_EQ(crowded.err.find("PMIX ERROR"), std::string::npos) << "agon launch filters these: " << crowded.err;
}

TEST_F(Processes, LogBadInputOnce) {
  struct Refusal {
    int processes;
    const char* command;
    int code;
    const char* message;
  };
  for (const Refusal& row :
       {Refusal{4, "train md-gan-ring-mlp --set world.workers=2", 2, "at most 3"},
        Refusal{2, "train md-gan-ring-mlp --set world.workers=2 --set world.ranks=[0,x]", 2, "world.ranks"},
        Refusal{2, "train md-gan-ring-mlp --set algorithm.batch_size=0", 2, "algorithm.batch_size"},
        Refusal{2, "train md-gan-ring-mlp --data nowhere", 3, "nowhere"},
        Refusal{3,
                "train md-gan-ring-mlp --set discriminator.learning_rate=1000 --set generator.learning_rate=1000 --set "
                "gan.loss=wasserstein --iterations 60 --set run.log_every=5",
                4, "NaN or infinite"}}) {
    SCOPED_TRACE(row.command);
    run(fmt::format(
        "timeout -s KILL 120 mpirun --oversubscribe --bind-to none -n {0} '{1}/source/tests/support/record-exit' "
        "'{1}/bin/agon' {2} --quiet --out bad",
        row.processes, build_folder(), row.command));
    const std::string errors = contents(folder_ / "errors");
    EXPECT_EQ(std::atoi(contents(folder_ / "exit-codes").c_str()), row.code) << errors;
    EXPECT_NE(errors.find(row.message), std::string::npos) << errors;
    EXPECT_NE(errors.find("agon: "), std::string::npos) << errors;
    EXPECT_EQ(errors.find("agon: "), errors.rfind("agon: ")) << "expected one message: " << errors;
    for (const char* name : {"bad", "errors", "exit-codes"}) fs::remove_all(folder_ / name);
  }
}

}  // namespace processes_test
}  // namespace agon::command_line
