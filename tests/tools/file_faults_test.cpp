// Crash safety under fault injection. One file operation of a run fails, writes short, fills the disk, or is the last
// before a kill or a power cut. The folder must stay readable, and resuming must match an undisturbed run.
#include "engine/checkpoint/checkpoint_files.h"
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace file_faults_test {

struct FileFault {
  int64_t at = 0;  ///< Number of the call that is hit, from 1; 0: none.
  std::string kind;
};
const std::vector<std::string> kKinds = {"error", "short", "full", "kill", "cut"};  // See file_faults.cpp.

/// Returns the lines of a run's metrics.jsonl without their wall times.
json logged(const fs::path& folder) {
  json lines = json::array();
  std::istringstream text(contents(folder / "metrics.jsonl"));
  for (std::string line; std::getline(text, line);) {
    json record = json::parse(line, nullptr, /*allow_exceptions=*/false);
    for (const char* measured : {"seconds_training", "iterations_per_second"})
      if (record.is_object()) record.erase(measured);
    lines.push_back(record);
  }
  return lines;
}

std::vector<std::string> files_in(const fs::path& folder) {
  std::vector<std::string> names;
  for (const auto& entry : fs::recursive_directory_iterator(folder))
    names.push_back(entry.path().lexically_relative(folder));
  std::sort(names.begin(), names.end());
  return names;
}

class FileFaults : public Cli {
 protected:
  /// Starts a command with `fault` injected into its file operations below run/.
  pid_t start(const std::string& command, const FileFault& fault) {
    return Cli::start("ln -sf '" + build_folder() +
                      "/lib/libfile_faults.so' faults.so && "  // LD_PRELOAD does not allow spaces.
                      "export FILE_FAULTS_IN=$PWD/run FILE_FAULTS_LOG=$PWD/calls FILE_FAULTS_AT=" +
                      std::to_string(fault.at) + " FILE_FAULTS_KIND=" + fault.kind + " LD_PRELOAD=$PWD/faults.so && " +
                      command);
  }
  /// Runs such a command, which must end within a minute.
  Outcome run(const std::string& command, const FileFault& fault = {}) {
    const pid_t child = start(command, fault);
    EXPECT_TRUE(wait_for([&] { return has_ended(child); })) << command;
    kill(child, SIGKILL);
    return finish(child);
  }

  /// Returns the command prefixes for training in one process and, if this build has gRPC, in three.
  static std::vector<std::string> programs() {
    std::vector<std::string> list = {"agon "};
    if (fs::exists(build_folder() + "/lib/libagon_grpc.so")) list.emplace_back("agon launch --over grpc --ranks 3 -- ");
    return list;
  }

  std::vector<std::string> calls() {
    std::vector<std::string> lines;
    std::istringstream text(contents(folder_ / "calls"));
    for (std::string line; std::getline(text, line);) lines.push_back(line);
    return lines;
  }
};

void expect_done_or_message(const Outcome& outcome) {
  if (outcome.code == 0) return;
  EXPECT_TRUE(outcome.code == 2 || outcome.code == 3 || outcome.code == 4) << outcome.code;
  EXPECT_EQ(outcome.err.rfind("agon: ", 0), 0u) << outcome.err;
  EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1) << outcome.err;
  EXPECT_EQ(outcome.err.find("internal error"), std::string::npos) << outcome.err;
}

class AnyFileFault : public FileFaults, public testing::WithParamInterface<std::string> {};

TEST_P(AnyFileFault, LeavesAReadableAndResumableRun) {
  const std::string train =
      "agon train " + kSmall +
      "--iterations 9 --set run.log_every=2 --set run.checkpoint_every=3 --set run.evaluate_every=4 "
      "--set run.sample_every=4 --set eval.samples=50 --quiet --json --out run ";
  const auto files_of_run = [&] {
    std::vector<std::string> names = files_in(folder_ / "run");
    std::erase(names, "checkpoints/iteration-000000003.safetensors");  // A leftover checkpoint is harmless.
    return names;
  };
  const auto without_snapshots = [](std::vector<std::string> names) {
    std::erase_if(names, [](const std::string& name) { return name.starts_with("checkpoints/generator-0"); });
    return names;
  };
  const Outcome whole = run(train);
  ASSERT_EQ(whole.code, 0) << whole.err;
  const json weights = json::parse(whole.last_line())["weights_hash"], log = logged(folder_ / "run");
  const std::vector<std::string> files = files_of_run(), calls = this->calls();
  ASSERT_GT(calls.size(), 100u);

  const char* every = std::getenv("AGON_FILE_FAULTS_EVERY");
  const int64_t step = every ? std::atoi(every) : 41,
                which = std::find(kKinds.begin(), kKinds.end(), GetParam()) - kKinds.begin();
  const int64_t first = 1 + which * step / std::ssize(kKinds);  // Each kind hits different calls.
  for (FileFault fault{first, GetParam()}; fault.at <= std::ssize(calls); fault.at += step) {
    SCOPED_TRACE("call " + std::to_string(fault.at) + ", " + calls[fault.at - 1]);
    fs::remove_all(folder_ / "run");
    fs::remove(folder_ / "calls");
    const Outcome faulty = run(train, fault);
    const bool is_hit = std::ssize(this->calls()) >= fault.at;  // A faster run writes its status less often.
    if (is_hit && (fault.kind == "kill" || fault.kind == "cut")) {
      EXPECT_EQ(faulty.code, 128 + SIGKILL) << faulty.err;
    } else {
      expect_done_or_message(faulty);
    }
    if (faulty.code == 0) {
      EXPECT_EQ(files_of_run(), files);
      EXPECT_EQ(logged(folder_ / "run"), log);
    }
    for (const char* reader : {"agon report run --out run.html", "agon eval run --data ring --samples 50",
                               "agon sample run --count 9 --out run.png"})
      expect_done_or_message(run(reader));
    const Outcome resumed = run(train + "--resume");
    EXPECT_EQ(resumed.code, 0) << resumed.err;
    if (resumed.code != 0) continue;
    EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"], weights);
    // A checkpoint whose snapshot the fault prevented gives its generator all the same.
    EXPECT_EQ(run("agon sample run/checkpoints/iteration-000000006.safetensors --count 9 --out last.png").code, 0);
    EXPECT_EQ(without_snapshots(files_of_run()), without_snapshots(files));
    EXPECT_EQ(logged(folder_ / "run"), log);
  }
}

INSTANTIATE_TEST_SUITE_P(, AnyFileFault, testing::ValuesIn(kKinds), [](const auto& info) { return info.param; });

TEST_F(FileFaults, RacingRunsDoNotOverwriteEachOther) {
  const std::string train = "agon train " + kSmall + "--iterations 3 --quiet --json --out run --seed ";
  const auto files = [&] {
    std::string all;
    for (const std::string& name : files_in(folder_ / "run")) all += name + contents(folder_ / "run" / name);
    return all;
  };
  for (const int64_t at : {1, 2}) {  // Call 1 creates the folder, and call 2 the lock.
    fs::remove_all(folder_ / "run");
    const pid_t slow = start(train + "1", {at, "stop"});
    int status = 0;
    ASSERT_EQ(waitpid(slow, &status, WUNTRACED), slow);
    ASSERT_TRUE(WIFSTOPPED(status));
    ASSERT_EQ(run(train + "2").code, 0);
    const std::string finished = files();
    kill(slow, SIGCONT);
    const Outcome refused = finish(slow);
    EXPECT_EQ(refused.code, 2) << refused.err;
    EXPECT_NE(refused.err.find("holds a finished run"), std::string::npos) << refused.err;
    EXPECT_TRUE(files() == finished);
  }
}

TEST_F(FileFaults, FullDiskRemovesOnlyExpiringCheckpoints) {
  for (const std::string& agon : programs()) {
    SCOPED_TRACE(agon);
    fs::remove_all(folder_ / "run");
    const std::string train = "FILE_FAULTS_IN=$PWD/run/checkpoints " + agon + "train " + kSmall +
                              "--set run.checkpoint_every=5 --set run.evaluate_every=0 --quiet --out run ";
    ASSERT_EQ(run(train + "--iterations 5").code, 0);
    int64_t size = 0;
    for (const std::string& name : files_in(folder_ / "run/checkpoints"))
      size += static_cast<int64_t>(fs::file_size(folder_ / "run/checkpoints" / name));
    const auto checkpoints = [&] { return list_checkpoints(folder_ / "run/checkpoints").size(); };
    const FileFault disk{2 * size + size / 2, "small"};
    for (const char* until : {"20", "30"}) {
      const Outcome outcome = run(train + "--resume --iterations " + until, disk);
      EXPECT_EQ(outcome.code, 0) << outcome.err;
      EXPECT_EQ(checkpoints(), 2);
    }
    const Outcome full = run(train + "--resume --iterations 40 --set run.keep_checkpoints=3", disk);
    EXPECT_EQ(full.code, 4) << full.err;
    EXPECT_NE(full.err.find("No space left"), std::string::npos) << full.err;
    EXPECT_EQ(checkpoints(), 2);
  }
}

TEST_F(FileFaults, FullDiskStopsASweepWithoutFailingItsRuns) {
  std::ofstream(folder_ / "few.toml") << "base = \"md-gan-ring-mlp\"\nseeds = [1, 2, 3]\nset = {run.iterations = 5, "
                                         "run.evaluate_every = 0}\n";
  const std::string sweep = "FILE_FAULTS_IN=$PWD/runs agon sweep few.toml --out runs --quiet";
  const Outcome full = run(sweep, {100'000, "small"});
  EXPECT_EQ(full.code, 4) << full.err;
  EXPECT_NE(full.err.find("its disk has only"), std::string::npos) << full.err;
  const Outcome again = run(sweep);
  EXPECT_EQ(again.code, 0) << again.err;
  for (const char* seed : {"1", "2", "3"})
    EXPECT_FALSE(fs::exists(folder_ / "runs" / (std::string("seed-") + seed) / "checkpoints"));
}

TEST_F(FileFaults, SignalWaitsForACheckpointInProgress) {
  for (const std::string& agon : programs()) {
    SCOPED_TRACE(agon);
    fs::remove_all(folder_ / "run");
    const pid_t child = start("FILE_FAULTS_IN=$PWD/run/checkpoints " + agon + "train " + kSmall +
                                  "--iterations 1000000 --set run.evaluate_every=0 --out run",
                              {.kind = "slow"});
    ASSERT_TRUE(wait_for([&] { return !contents(folder_ / "run/metrics.jsonl").empty(); }));
    kill(child, SIGTERM);
    const Outcome outcome = finish(child);
    EXPECT_EQ(outcome.code, 128 + SIGTERM) << outcome.err;
    EXPECT_EQ(outcome.err.find("did not finish in time"), std::string::npos) << outcome.err;
    EXPECT_GT(json::parse(contents(folder_ / "run/summary.json"))["iterations"], 0) << outcome.err;
  }
}

TEST_F(FileFaults, RunsWorkWithoutFileLocks) {
  const Outcome outcome = run("agon train " + kSmall + "--iterations 3 --quiet --out run", {0, "unlocked"});
  EXPECT_EQ(outcome.code, 0) << outcome.err;
}

TEST_F(FileFaults, ReplacingLeavesTheOldFilesOrTheNewOnes) {
  struct Row {
    std::string command, reader;  ///< `command` ends before a number that changes its files.
  };
  ASSERT_EQ(run("agon data synth ring few.safetensors --count 99").code, 0);
  for (const std::string seed : {"1", "2"})
    ASSERT_EQ(run("agon train " + kSmall + "--iterations 1 --quiet --out from" + seed + " --seed " + seed).code, 0);
  for (const Row& row :
       {Row{"agon data split few.safetensors run --workers 3 --seed ", "agon data info run/worker-1.safetensors"},
        Row{"agon data synth ring run/ring.safetensors --count 99 --seed ", "agon data info run/ring.safetensors"},
        Row{"agon export --out run/ from", "agon sample run --count 9 --out run.png"}}) {
    SCOPED_TRACE(row.command);
    const auto files = [&] {
      std::map<std::string, std::string> all;
      for (const auto& entry : fs::directory_iterator(folder_ / "run"))
        if (entry.path().filename().string().front() != '.') all[entry.path().filename()] = contents(entry.path());
      return all;
    };
    fs::remove_all(folder_ / "run");
    fs::create_directory(folder_ / "run");
    ASSERT_EQ(run(row.command + "1").code, 0);
    const auto before = files();
    fs::remove(folder_ / "calls");
    ASSERT_EQ(run(row.command + "2").code, 0);
    const auto after = files();
    const std::vector<std::string> calls = this->calls();
    int kills = 0;
    for (int64_t at = 1; at <= std::ssize(calls); ++at) {
      if (!calls[at - 1].starts_with("re")) continue;  // remove, rename
      SCOPED_TRACE(calls[at - 1]);
      ASSERT_EQ(run(row.command + "1").code, 0);
      EXPECT_EQ(run(row.command + "2", {at, "kill"}).code, 128 + SIGKILL);
      EXPECT_EQ(files().size(), before.size());
      EXPECT_EQ(run(row.reader).code, 0);
      EXPECT_TRUE(files() == before || files() == after);
      ++kills;
    }
    EXPECT_GE(kills, 3);
  }
}

}  // namespace file_faults_test
}  // namespace agon::command_line
