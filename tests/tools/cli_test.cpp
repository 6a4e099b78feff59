// End-to-end tests of `agon`: exit codes, error messages, run folders, --json, interruption, kill -9 and full disks.
#include <sys/mount.h>

#include <ranges>

#include "algorithms/core/options.h"
#include "datasets/image/image.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/layer.h"
#include "engine/nn/graph/layer_list.h"
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace cli_test {

TEST_F(Cli, ErrorsAreOneMessageWithTheExitCodeOfTheirKind) {
  std::ofstream(folder_ / "bad.toml") << "[algorithm]\nname = \"md-gan\"\nbatch_size = \"ten\"\n";
  std::ofstream(folder_ / "about.toml") << "about = 3\n";
  std::ofstream(folder_ / "torn.toml") << "[algorithm\nname = 1";
  std::ofstream(folder_ / "corrupt.safetensors") << "not a dataset at all";
  std::ofstream(folder_ / "file") << "x";
  fs::create_directory(folder_ / "foreign");
  std::ofstream(folder_ / "foreign/thesis.tex") << "x";
  fs::create_symlink("loop", folder_ / "loop");
  expect_messages({
      {"agon trian", 2, {"did you mean \"train\"?"}},
      {"agon train", 2, {"expects --data PATH, a preset or a TOML file"}},
      {"agon train md-gan-ring-mlp --iteration 3", 2, {"--iteration", "--iterations"}},
      {"agon --bogus", 2, {"agon has no option --bogus and expects a command", "presets"}},
      {"agon data convert mnist . x.safetensors --size nan", 2, {"--size is nan, expected N or HxW"}},
      {"agon data convert mnist . x.safetensors --size 4097", 2, {"--size is 4097", "1 to 4096 pixels"}},
      {"agon data info strokes --window 5:1", 2, {"--window is 5:1, expected LOW:HIGH"}},
      {"agon data convert mnist .", 2, {"expects [KIND] SRC DST"}},
      {"agon report nowhere --out r.txt", 2, {"--out is r.txt", ".html"}},
      {"agon data convert mnist . x.safetensors --labels Smiling", 2, {"--labels", "mnist"}},
      {"agon train md-gan-ring-mpl", 2, {"did you mean \"md-gan-ring-mlp\"?"}},
      {"agon train nowhere.toml", 2, {"settings file nowhere.toml does not exist"}},
      {"agon train bad.toml", 2, {"algorithm.batch_size is \"ten\"", "expected an integer", "bad.toml line 3"}},
      {"agon train torn.toml", 2, {"torn.toml line 1", "TOML"}},
      {"agon train md-gan-ring-mlp --set algorithm.kapa=1", 2, {"algorithm.kapa", "did you mean \"algorithm.kappa\"?"}},
      {"agon train md-gan-ring-mlp --set algorithm.kappa=11", 2, {"algorithm.kappa is 11", "10"}},
      {"agon train md-gan-ring-mlp --set algorithm.batch_size=6000", 2, {"algorithm.batch_size is 6000", "5000"}},
      {"agon train md-gan-ring-mlp --set algorithm.name=md-gun", 2, {"md-gun", "md-gan"}},
      {"agon train md-gan-ring-mlp --set run.device=cuda:99", 2, {"cuda:99"}},
      {"agon train md-gan-ring-mlp --set run.device=cudax", 2, {"unknown device \"cudax\""}},
      {"agon train md-gan-ring-mlp --device cuda/../x", 2, {"unknown device \"cuda/../x\""}},
      {"agon train md-gan-ring-mlp --seed one", 2, {"run.seed is \"one\""}},
      {"agon train md-gan-ring-mlp --seed", 2, {"--seed expects a value, got none"}},
      {"agon train md-gan-ring-mlp --iterations 1 --seed ''", 2, {"--seed is empty, expected a value"}},
      {"agon train md-gan-ring-mlp --iterations 1 --data ''", 2, {"--data is empty, expected a value"}},
      {"agon train about.toml", 2, {"about is 3, expected a quoted string", "about.toml line 1"}},
      {"agon plan md-gan-ring-mlp --set data.alpha=-1", 2, {"data.alpha is -1"}},
      {"agon plan md-gan-ring-mlp --set data.crops=0", 2, {"data.crops is 0"}},
      {"agon plan ren-serial-ring-mlp --set algorithm.client_fraction=0.1",
       2,
       {"algorithm.client_fraction is 0.1", "round-robin"}},
      {"agon plan ren-serial-ring-mlp --set algorithm.schedule=best-channels --set sim.kind=links",
       2,
       {"all wired links"}},
      {"agon plan ren-serial-ring-mlp --set algorithm.model_bits=20", 2, {"algorithm.model_bits is 20", "32 or 16"}},
      {"agon train md-gan-ring-mlp --iterations 0", 2, {"run.iterations is 0", "at least 1"}},
      {"agon train md-gan-mnist-mlp --data ring", 2, {"2 features", "28x28"}},
      {"agon train md-gan-ring-mlp --out file", 2, {"file"}},
      {"agon train md-gan-ring-mlp --out file/run", 2, {"file/run", "--out"}},
      {"agon train md-gan-ring-mlp --out foreign", 2, {"foreign", "--out"}},
      {"agon train --resume --out nothing", 2, {"no run in nothing"}},
      {"agon train --resume --out loop", 2, {"cannot access loop", "symbolic links"}},
      {"agon train md-gan-mnist-mlp", 3, {"mnist", "--data"}},
      {"agon train md-gan-mnist-mlp --data nowhere/mnist", 3, {"nowhere/mnist"}},
      {"agon train md-gan-mnist-mlp --data corrupt.safetensors", 3, {"corrupt.safetensors"}},
      {"agon plan md-gan-mnist-mlp --set algorithm.kappa=11", 2, {"algorithm.kappa is 11"}},
      {"agon plan", 2, {"expects --data PATH, a preset or a TOML file"}},
      {"agon sample nowhere --count 3 --out x.png", 3, {"nowhere"}},
      {"agon sample corrupt.safetensors --count 3 --out x.png", 3, {"corrupt.safetensors"}},
      {"agon sample file --count 3 --out x.gif", 2, {".png, .safetensors"}},
      {"agon sample file --count 3 --out x.png --seed -1", 2, {"--seed is -1, expected at least 0"}},
      {"agon eval file --data ring --samples 0", 2, {"--samples is 0, expected at least 2"}},
      {"agon eval corrupt.safetensors --data ring", 3, {"corrupt.safetensors"}},
      {"agon eval file --data ring", 3, {"cannot detect the data format of file", ".npz"}},
      {"agon eval foreign --data ring", 3, {"foreign"}},
      {"agon extractor --data ring --out s.safetensors", 2, {}},
      {"agon data convet a b c", 2, {"did you mean \"convert\"?"}},
      {"agon data convert inception a.pth b.safetensors", 2, {"torch.load('a.pth')"}},
      {"agon data convert inception a.safetensors b.safetensors --size 64", 2, {"--size"}},
      {"agon data convert mnits a b.safetensors", 2, {"mnits", "mnist"}},
      {"agon data convert mnist nowhere b.safetensors", 3, {"nowhere"}},
      {"agon data convert celeba foreign b.safetensors --size -5", 2, {"--size is -5, expected N or HxW"}},
      {"agon data synth ring b.safetensors --count 0", 2, {"--count is 0, expected at least 1"}},
      {"agon data synth ring b.safetensors --seed 99999999999999999999", 2, {"--seed is 9999", "expected 0 to"}},
      {"agon data split ring --preview --workers 3 --skew 50", 2, {"the skew is 50", "expected \"skew\""}},
      {"agon data synth ring nowhere/b.safetensors --count 9", 2, {"the folder", "/nowhere does not exist; create it"}},
      {"agon sample file --count 60000 --out nowhere/x.npz", 2, {"cannot write nowhere/x.npz"}},
      {"agon report foreign --out nowhere/x.html", 2, {"cannot write nowhere/x.html"}},
      {"agon launch --ranks 5000 --over grpc -- train quickstart", 2, {"--ranks is 5000", "1 to 4096"}},
      {"agon data info corrupt.safetensors", 3, {"corrupt.safetensors"}},
      {"agon data split ring", 2, {"a folder", "--preview"}},
      {"agon data split ring --preview --partition dirichet", 2, {"dirichet", "\"dirichlet\""}},
      {"agon data split ring --preview --workers 7 --partition one-class", 2, {"at least 8 workers"}},
      {"agon train md-gan-ring-mlp --set data.partition=iit", 2, {"data.partition", "did you mean \"iid\"?"}},
      {"agon data synth stroke x.safetensors", 2, {"strokes"}},
      {"agon presets md-gan", 2, {"did you mean"}},
      {"agon compare foreign", 3, {"foreign", "run folder"}},
      {"agon report foreign --out r.html", 3, {"foreign", "run folder"}},
      {"agon report loop --out r.html", 3, {"cannot access loop", "symbolic links"}},
  });
  EXPECT_FALSE(fs::exists(folder_ / "runs")) << "a run that cannot start must not leave a folder";
  EXPECT_EQ(std::distance(fs::directory_iterator(folder_ / "foreign"), fs::directory_iterator{}), 1);
}

TEST_F(Cli, CorruptRunFoldersNameTheFileAndField) {
  struct Row {
    std::string summary, line;  // Contents of summary.json and metrics.jsonl.
    std::vector<std::string> says;
  };
  const std::vector<Row> rows = {
      {"{\"iterations\": \"x\"}", "", {"broken/summary.json", "iterations is \"x\", expected an integer"}},
      {"{\"interrupted\": \"yes\"}", "", {"broken/summary.json", "interrupted is \"yes\", expected true or false"}},
      {"{\"traffic\": {\"batches\": 3}}", "", {"broken/summary.json", "batches is 3, expected an object"}},
      {"{\"seconds_training\": null}", "", {"broken/summary.json", "seconds_training is null, expected a number"}},
      {"{}",
       "{\"iteration\": 5, \"kind\": 7}",
       {"broken/metrics.jsonl", "iteration 5", "kind is 7, expected a string"}},
      {"{}", "{\"iteration\": 5, \"samples\": \"many\"}", {"broken/metrics.jsonl", "samples is \"many\""}},
      {"{}", "{\"iteration\": 5, \"worker\": \"x\"}", {"broken/metrics.jsonl", "worker is \"x\""}},
      {"{\"scores\": {\"modes\": \"x\"}}", "", {"broken/summary.json: scores", "modes is \"x\", expected an integer"}},
      {"{}", "{\"iteration\": 5, \"fd\": null}", {"broken/metrics.jsonl", "fd is null, expected a number"}},
      {"{}", "{\"iteration\": 5, \"ranking\": []}", {"broken/metrics.jsonl", "ranking is empty"}},
      {"{}", "{\"iteration\": 5, \"ranking\": [5]}", {"broken/metrics.jsonl", "ranking contains number"}},
      {"{}", "{\"iteration\": 5, \"ranking\": [{\"cell\": 0, \"fd\": []}]}", {"broken/metrics.jsonl", "fd is []"}},
      {"{}", "{\"iteration\": 5, \"ranking\": [{\"cell\": \"x\"}]}", {"broken/metrics.jsonl", "cell is \"x\""}},
  };
  fs::create_directory(folder_ / "broken");
  std::ofstream(folder_ / "broken/config.toml") << "";
  for (const Row& row : rows) {
    std::ofstream(folder_ / "broken/summary.json") << row.summary;
    std::ofstream(folder_ / "broken/metrics.jsonl") << row.line << "\n";
    for (const std::string command : {"agon report broken --out r.html", "agon compare broken"}) {
      SCOPED_TRACE(command + " of " + row.summary + row.line);
      const Outcome outcome = run(command);
      EXPECT_EQ(outcome.code, 3) << outcome.err;
      for (const std::string& words : row.says) EXPECT_NE(outcome.err.find(words), std::string::npos) << outcome.err;
    }
  }
}

TEST_F(Cli, CompareListsTheMostReliableScoreFirst) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out run").code, 0);
  json summary = json::parse(contents(folder_ / "run/summary.json"));
  summary["scores"] = {{"coverage", 0.5}, {"fd", 40.0}, {"fd_logits", 4.0}, {"ms", 9.0}, {"samples", 500}};
  std::ofstream(folder_ / "run/summary.json") << summary;
  const Outcome compared = run("agon compare run");
  size_t before = 0;
  for (const char* score : {"\nfd ", "\nms ", "\nfd_logits ", "\ncoverage ", "\nsamples "}) {
    const size_t at = compared.out.find(score);
    ASSERT_NE(at, std::string::npos) << score << compared.out;
    EXPECT_GT(at, before) << score << compared.out;
    before = at;
  }
  EXPECT_EQ(compared.err, "");
}

/// Checks that a command exited with `code` and printed one line that contains `words`.
void expect_message(const Outcome& outcome, int code, const std::string& words) {
  EXPECT_EQ(outcome.code, code) << outcome.err;
  const bool warns = outcome.err.find("too few for reliable scores") != std::string::npos;  // the tests' data are tiny
  const bool names_layout = outcome.err.find(": Layout: ") != std::string::npos;
  const bool notes_names = outcome.err.contains("are percent-encoded");  // see put_images()
  EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1 + warns + names_layout + notes_names)
      << outcome.err;
  EXPECT_NE(outcome.err.find(words), std::string::npos) << outcome.err;
}

TEST_F(Cli, UnwritableStdoutIsAFailure) {
  for (const std::string command : {"agon presets", "agon presets md-gan-ring-mlp", "agon data info ring"})
    expect_message(run(command + " > /dev/full"), 4, "cannot write to stdout: No space left");
  expect_message(run("agon train " + kSmall + "--iterations 2 --quiet --json --out full > /dev/full"), 4,
                 "cannot write to stdout: No space left");
  EXPECT_TRUE(fs::exists(folder_ / "full/summary.json"));
}

/// Writes 28x28 images in two class folders. The second folder's name is not valid UTF-8.
void put_images(const fs::path& folder) {
  for (const char* name : {"a", "b\xff"}) {
    fs::create_directories(folder / name);
    for (int i = 0; i < 20; ++i) {
      const std::vector<uint8_t> pixels(28 * 28, static_cast<uint8_t>(10 * i + name[0]));
      write_png(folder / name / (std::to_string(i) + ".png"), pixels.data(), 28, 28, 1);
    }
  }
}

TEST_F(Cli, TrainsWithUnwritableStderr) {
  const std::string train = "agon train " + kSmall + "--iterations 40 --set run.log_every=10 --json --out ";
  const std::string hash = json::parse(run(train + "heard").last_line())["weights_hash"];
  for (const char* place : {"2>/dev/full", "2>&-"}) {
    const std::string name = fmt::format("run-{}", std::string(place).size());
    const Outcome outcome = run(fmt::format("({}{} {})", train, name, place));
    EXPECT_EQ(outcome.code, 0) << place;
    EXPECT_EQ(json::parse(outcome.last_line())["weights_hash"], hash) << place;
    EXPECT_EQ(fs::file_size(folder_ / name / ".lock"), 0u) << "stderr output must not end up in another file";
  }
}

TEST_F(Cli, NothingOverwritesWhatItReads) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out run").code, 0);
  fs::copy(folder_ / "run/generator.safetensors", folder_ / "g.safetensors");
  const std::string before = contents(folder_ / "g.safetensors");
  for (const char* source : {"g.safetensors", "run"})
    expect_message(run(fmt::format("agon sample {} --count 3 --out {}", source,
                                   source == std::string("run") ? "run/generator.safetensors" : source)),
                   2, "would overwrite the input");
  EXPECT_EQ(contents(folder_ / "g.safetensors"), before);
  EXPECT_EQ(contents(folder_ / "run/generator.safetensors"), before);
  fs::copy(folder_ / "g.safetensors", folder_ / "new-test.safetensors");
  expect_message(run("agon sample run --count 3 --out new.safetensors"), 2,
                 "new-test.safetensors is there from other data");
}

TEST_F(Cli, BadInputFailsBeforeTraining) {
  put_images(folder_ / "images");
  ASSERT_EQ(run("agon data synth ring points.safetensors --count 9").code, 0);
  const std::string train = "agon train md-gan-mnist-mlp --data images --set world.workers=2 --iterations 2 --out run ";
  expect_message(run(train + "--set eval.extractor=nowhere.safetensors"), 3, "nowhere.safetensors");
  expect_message(run(train + "--set eval.extractor=points.safetensors"), 3, "is not a feature extractor");
  EXPECT_FALSE(fs::exists(folder_ / "run"));
  expect_message(run("agon extractor --data images --out nowhere/s.safetensors"), 2, "does not exist");
  expect_message(run("agon eval points.safetensors --data images"), 2, "expected images of shape 28x28x1");
  EXPECT_FALSE(fs::exists(folder_ / "cache"));
}

TEST_F(Cli, TrainsOnFiveChannelImages) {
  const std::vector<uint8_t> pixels(30 * 5 * 4 * 4, 9);
  SafetensorsWriter writer;
  writer.add("images", "U8", {30, 5, 4, 4}, pixels.data());
  writer.write(folder_ / "five.safetensors");
  const Outcome outcome =
      run("agon train md-gan-mnist-mlp --data five.safetensors --set world.workers=2 --iterations 2 --quiet --out run "
          "--set "
          "generator.layers='[\"linear 80\", {layer = \"reshape\", height = 4, width = 4, channels = 5}, \"tanh\"]' "
          "--set discriminator.layers='[\"flatten\", \"linear heads\"]'");
  EXPECT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_TRUE(fs::exists(folder_ / "run/summary.json"));
}

TEST_F(Cli, FolderNamesAreUsedVerbatim) {
  const std::string command = "agon train --quiet --set run.evaluate_every=0 ";
  ASSERT_EQ(run(command + kSmall + "--iterations 2 --out some.part-1").code, 0);
  const Outcome resumed = run(command + "--resume --iterations 4 --out some.part-1");
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  ASSERT_EQ(run(command + "some.part-1/ --iterations 2").code, 0);
  EXPECT_TRUE(fs::exists(folder_ / "runs/some.part-1-1/summary.json"));
  const Outcome longer = run("agon train some.part-1 --resume --iterations 5 --set generator.learning_rate=0.5");
  EXPECT_NE(longer.err.find("written to some.part-1\n"), std::string::npos) << longer.err;
  const Outcome compared = run("agon compare some.part-1 runs/some.part-1-1");
  EXPECT_NE(compared.out.find("4: generator.learning_rate changed from 0.001 to"), std::string::npos) << compared.out;

  // A preset takes precedence over a run folder of the same name, so that run's overrides do not leak into others.
  const std::string preset = "md-gan-ring-mlp", few = " --iterations 2 --out ";
  ASSERT_EQ(run(command + preset + " --set algorithm.batch_size=3" + few + preset).code, 0);
  ASSERT_EQ(run(command + preset + few + "other").code, 0);
  EXPECT_EQ(contents(folder_ / "other/config.toml").find("batch_size = 3\n"), std::string::npos);
  const Outcome kept = run("agon train " + preset + " --resume --iterations 3 --out " + preset);
  EXPECT_NE(kept.err.find("algorithm.batch_size = 3, although preset md-gan-ring-mlp sets 64"), std::string::npos)
      << kept.err;
}

TEST_F(Cli, SomeSettingsCannotChangeOnResume) {
  ASSERT_EQ(run("agon train " + kSmall + "--set world.workers=3 --iterations 4 --quiet --out run").code, 0);
  const std::string on = "agon train --resume --quiet --out run --iterations 6 --set ";
  expect_messages({
      {on + "algorithm.discriminators=2 --set algorithm.swap_optimizer_state=reset",
       3,
       {"does not fit these settings: it has 3 discriminators, not 2"}},
      {on + "generator.init_from=run/generator.safetensors", 2, {"generator.init_from applies only to new runs"}},
  });
  EXPECT_EQ(run(on + "discriminator.learning_rate=0.1").code, 0);
}

TEST_F(Cli, RejectsARunFolderInsideTheDataset) {
  const std::vector<uint8_t> gray(64, 100);
  fs::create_directories(folder_ / "images/a");
  for (const char* name : {"1.png", "2.png"}) write_png(folder_ / "images/a" / name, gray.data(), 8, 8, 1);
  const std::string command = "cd images && agon train md-gan-strokes-mlp --quiet --iterations 1 --data . --out ";
  const Outcome inside = run(command + "runs/1");
  EXPECT_EQ(inside.code, 2);
  EXPECT_NE(inside.err.find("runs/1 is inside the image folder"), std::string::npos) << inside.err;
  EXPECT_FALSE(fs::exists(folder_ / "images/runs"));
}

TEST_F(Cli, WritesThroughLinks) {
  fs::create_directory(folder_ / "large");
  fs::create_symlink("large/points.safetensors", folder_ / "points.safetensors");
  for (int again = 0; again < 2; ++again) {
    ASSERT_EQ(run("agon data synth ring points.safetensors").code, 0);
    EXPECT_TRUE(fs::is_symlink(folder_ / "points.safetensors"));
    EXPECT_TRUE(fs::exists(folder_ / "large/points.safetensors"));
  }
}

TEST_F(Cli, OtherCommandsIgnoreDistributedEnvironment) {
  const Outcome outcome = run("MASTER_ADDR=localhost MASTER_PORT=29500 SLURM_PROCID=0 SLURM_NTASKS=2 agon --version");
  EXPECT_EQ(outcome.code, 0) << outcome.err;
}

TEST_F(Cli, BatchScriptWithoutSrunTrainsInOneProcess) {
  const Outcome outcome =
      run("MASTER_ADDR=localhost MASTER_PORT=29500 SLURM_PROCID=0 SLURM_NTASKS=4 agon train md-gan-ring-mlp "
          "--iterations 1 --set run.evaluate_every=0 --out run");
  EXPECT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_NE(outcome.err.find("was not started by srun"), std::string::npos) << outcome.err;
}

TEST_F(Cli, InitFromExplainsHowToConvertPickles) {
  std::ofstream(folder_ / "netG.pth") << "PK\3\4 an archive";
  const Outcome outcome = run("agon train md-gan-ring-mlp --set generator.init_from=netG.pth --out run");
  EXPECT_EQ(outcome.code, 3);
  EXPECT_NE(outcome.err.find("torch.load(\"netG.pth\""), std::string::npos) << outcome.err;
  EXPECT_FALSE(fs::exists(folder_ / "run"));
}

TEST_F(Cli, NamesNeedNotBeUtf8) {
  put_images(folder_ / "p\xff");
  fs::create_symlink("p\xff", folder_ / "images");
  const std::string small = "--set run.threads=1 --set world.workers=2 --set run.evaluate_every=0 --quiet --json ";
  const Outcome trained = run("agon train md-gan-mnist-mlp --data images --iterations 2 --out 'r\xff' " + small);
  EXPECT_EQ(trained.code, 0) << trained.err;
  const Outcome extractor = run("agon extractor --data 'p\xff' --out 's\xff.safetensors' --epochs 1 --quiet --json");
  EXPECT_EQ(extractor.code, 0) << extractor.err;
  EXPECT_EQ(json::parse(extractor.last_line())["classes"], 2);
  EXPECT_EQ(run("agon sample 'r\xff' --count 2 --labels 1 --out s.png").code, 0);
  expect_message(run("agon sample 'r\xff' --count 2 --labels 1x --out s.png"), 2, "--labels is 1x, expected cycle");
  EXPECT_EQ(run("agon sample 'r\xff' --count 30 --labels images --out s/").code, 0);
  fs::create_directory(folder_ / "color");  // Some programs save grayscale images as RGB.
  const std::vector<uint8_t> pixels(40 * 30 * 3, 90);
  write_png(folder_ / "color/1.png", pixels.data(), 28, 28, 3);
  write_png(folder_ / "color/2.png", pixels.data(), 40, 30, 3);
  const Outcome scored = run("agon eval color --data images --extractor 's\xff.safetensors'");
  EXPECT_EQ(scored.code, 0) << scored.err;
  EXPECT_EQ(scored.out.rfind(
                "2 samples against 7 real ones (test split); scores are comparable only at equal sample counts\n", 0),
            0u)
      << scored.out;
  const Outcome compared = run("agon compare --json 'r\xff'");
  EXPECT_EQ(compared.code, 0) << compared.err;
  EXPECT_EQ(json::parse(compared.last_line())[0]["run"], "r\xef\xbf\xbd");
}

TEST_F(Cli, HelpAndListsGoToStdout) {
  for (const char* command :
       {"agon", "agon --help", "agon train --help", "agon data convert --help", "agon --version", "agon info",
        "agon presets", "agon presets quickstart", "agon presets quickstart --all"}) {
    SCOPED_TRACE(command);
    const Outcome outcome = run(command);
    EXPECT_EQ(outcome.code, 0);
    EXPECT_EQ(outcome.err, "");
    EXPECT_GT(outcome.out.size(), 5u);
  }
  const std::string info = run("agon info").out;
  for (const char* part : {"backends\n  cpu                   oneDNN ", "\n  nccl ", "\n  mpi "})
    EXPECT_NE(info.find(part), std::string::npos) << info;
  // --preview prints the partition without writing files.
  const std::string table = run("agon data split ring --preview --partition one-class --workers 20").out;
  EXPECT_EQ(std::count(table.begin(), table.end(), '\n'), 21) << table;
  EXPECT_FALSE(fs::exists(folder_ / "worker-0.safetensors"));
  // `agon presets NAME` prints an equivalent settings file.
  EXPECT_EQ(run("agon presets md-gan-celeba-cnn > own.toml").code, 0);
  EXPECT_EQ(run("agon plan own.toml --json").last_line(), run("agon plan md-gan-celeba-cnn --json").last_line());
}

TEST_F(Cli, ReferencePagesAreUpToDate) {
  const fs::path docs = fs::path(source_folder()) / "docs";
  if (!fs::exists(docs)) GTEST_SKIP() << "there is no docs/ folder, as in a bundle";
  const Outcome outcome = run("agon reference pages");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  for (const char* page : {"keys.md", "commands.md", "layers.md", "presets.md"}) {
    const std::string generated = contents(folder_ / "pages" / page);
    EXPECT_FALSE(generated.empty()) << page;
    EXPECT_TRUE(generated == contents(docs / "reference" / page))
        << "docs/reference/" << page << " is stale; regenerate it with: build/bin/agon reference docs/reference";
  }
  EXPECT_EQ(run("agon --help").out.find("\n  reference"), std::string::npos) << "the command must be hidden";
}

TEST_F(Cli, CompareAndReportLeaveOutUnreliableScores) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out new").code, 0);
  fs::copy(folder_ / "new", folder_ / "old", fs::copy_options::recursive);
  json scores = json::parse(R"({"fd": 40.0, "ms": 9.0, "samples": 500, "extractor": "digits",
                                "extractor_hash": "00ff", "unreliable": ["ms"], "stderr": {"fd": 1.5}})");
  json summary = json::parse(contents(folder_ / "new/summary.json"));
  summary["scores"] = scores;
  std::ofstream(folder_ / "old/summary.json") << summary;
  scores.update(json{{"kind", "evaluation"}, {"iteration", 2}});
  std::ofstream(folder_ / "old/metrics.jsonl") << scores << "\n";

  const Outcome compared = run("agon compare old new --json");
  ASSERT_EQ(compared.code, 0) << compared.err;
  const json old = json::parse(compared.last_line())[0];
  EXPECT_EQ(old["settings"], json::object());
  EXPECT_EQ(old["fd"], 40.0);
  EXPECT_FALSE(old.contains("ms")) << "it is marked unreliable";
  ASSERT_EQ(run("agon report old --out r.html").code, 0);
  for (const char* part : {"40.00 ± 1.50", "features: digits (hash 00ff)", "unreliable on this dataset: ms"})
    EXPECT_NE(contents(folder_ / "r.html").find(part), std::string::npos) << part;
}

TEST_F(Cli, ScoresNameTheirFeatures) {
  const std::string scored = "--set run.evaluate_every=2 eval.extractor=random eval.samples=50 ";
  const Outcome trained = run("agon train md-gan-strokes-mlp " + scored + "--iterations 2 --out run");
  ASSERT_EQ(trained.code, 0) << trained.err;
  EXPECT_NE(trained.err.find(" (untrained CNN)\n"), std::string::npos) << trained.err;
  EXPECT_EQ(json::parse(contents(folder_ / "run/summary.json"))["scores"]["features"], "untrained CNN");
  const Outcome without_weights = run("agon eval run --data strokes --extractor inception");
  EXPECT_EQ(without_weights.code, 3);
  EXPECT_TRUE(without_weights.err.contains("pytorch-fid/releases")) << without_weights.err;
  const Outcome evaluated = run("agon eval run --data strokes --extractor random --samples 50");
  EXPECT_NE(evaluated.out.find("features: untrained CNN, hash"), std::string::npos) << evaluated.out << evaluated.err;

  ASSERT_EQ(run("agon report run --out report.html").code, 0);
  for (const char* part : {"lower is better; features: untrained CNN", "split; features: untrained CNN (hash"})
    EXPECT_NE(contents(folder_ / "report.html").find(part), std::string::npos) << part;
  EXPECT_NE(run("agon compare run --out table").out.find("untrained CNN"), std::string::npos);
  EXPECT_EQ(json::parse(run("agon compare run --json").last_line())[0]["features"], "untrained CNN");
  for (const char* file : {"table.html", "table.csv", "table.tex"})
    EXPECT_NE(contents(folder_ / file).find("untrained CNN"), std::string::npos) << file;
}

TEST_F(Cli, LayersDescribesEverythingItLists) {
  for (const auto& [layer, kind] : layer_kinds()) EXPECT_EQ(run("agon layers " + layer).code, 0) << layer;
  for (const Settings::Option& option : detail::run_options())
    for (const char* key : {"gan.loss", "discriminator.penalty", "generator.optimizer", "generator.schedule"})
      for (const std::string& word : option.key == key ? option.choices : std::vector<std::string>{})
        EXPECT_TRUE(word == "none" ||
                    run("agon layers " + word).out.find(fmt::format("--set {}={}\n", key, word)) != std::string::npos)
            << word;
}

TEST_F(Cli, LastValueOfARepeatedOptionWins) {
  const Outcome outcome =
      run("agon plan md-gan-ring-mlp --data nowhere --data ring --set world.workers=2 --set world.workers=3");
  EXPECT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_NE(outcome.out.find("3 workers"), std::string::npos) << outcome.out;
}

TEST_F(Cli, PlanKeepsItsContract) {
  const Outcome outcome = run("agon plan md-gan-cifar10-cnn --json");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const json plan = json::parse(outcome.last_line());
  EXPECT_EQ(plan["parameters"]["generator"], 2932035);
  EXPECT_EQ(plan["parameters"]["discriminator"], 1662891);
  EXPECT_EQ(plan["traffic"]["per_iteration"]["batches"], 2 * 10 * 3072 * 4);
  EXPECT_GT(plan["traffic"]["total"]["discriminators"]["bytes"], 0);
  for (const char* key : {"flops", "memory"}) EXPECT_TRUE(plan[key].is_object()) << key;
  EXPECT_NE(run("agon plan md-gan-cifar10-cnn").out.find("6.34 MiB"), std::string::npos);
  const std::string as_mnist = "agon plan md-gan-mnist-mlp --json --set data.path=cifar10 data.size=28 data.channels=1";
  EXPECT_NE(run(as_mnist).out.find("716560"), std::string::npos) << "data that are not here are resized too";
  const Outcome copies =
      run("agon plan md-gan-cifar10-cnn --json --set data.flip=true data.size=32 data.resize=random-crop data.crops=3");
  EXPECT_EQ(json::parse(copies.last_line())["memory"]["data"], 2 * 3 * plan["memory"]["data"].get<int64_t>());
  // Ten iterations wait for two messages each.
  EXPECT_NE(run("agon plan md-gan-ring-mlp --iterations 10 --set sim.latency=30")
                .out.find("simulated time              10:00"),
            std::string::npos);
}

TEST_F(Cli, RunFolderKeepsItsContract) {
  const Outcome outcome =
      run("agon train md-gan-ring-mlp --iterations 60 --seed 4 --json --set run.evaluate_every=20 "
          "--set run.log_every=10 --set run.sample_every=30 --set eval.samples=200 "
          "--set world.crash='[\"25:1\"]' --set run.checkpoint_every=20");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const fs::path folder = folder_ / "runs/md-gan-ring-mlp-4";
  const json summary = json::parse(outcome.last_line());
  EXPECT_EQ(summary, json::parse(contents(folder / "summary.json")));
  EXPECT_EQ(summary["iterations"], 60);
  EXPECT_EQ(summary["workers"], 10);
  EXPECT_GT(summary["seconds_training"], 0);
  EXPECT_GT(summary["seconds_evaluating"], 0);
  EXPECT_GT(summary["iterations_per_second"], 0);
  EXPECT_GT(summary["parameters"]["generator"], 0);
  EXPECT_GT(summary["parameters"]["discriminator"], 0);
  EXPECT_GT(summary["traffic"]["batches"]["bytes"], 0);
  EXPECT_GT(summary["traffic"]["batches"]["messages"], 0);
  EXPECT_EQ(summary["scores"]["samples"], 200);
  EXPECT_TRUE(summary["scores"].contains("modes"));
  EXPECT_EQ(summary["weights_hash"].get<std::string>().size(), 16u);
  EXPECT_EQ(summary["device"].get<std::string>().rfind("cpu", 0), 0u);
  ASSERT_EQ(summary["events"].size(), 1u);
  EXPECT_EQ(summary["events"][0], (json{{"iteration", 25}, {"worker", 1}, {"kind", "lost"}}));

  std::map<std::string, int> kinds;
  std::istringstream lines(contents(folder / "metrics.jsonl"));
  for (std::string line; std::getline(lines, line);) {
    const json record = json::parse(line);
    ++kinds[record["kind"]];
    EXPECT_GE(record["iteration"], 1);
    if (record["kind"] == "evaluation") {
      EXPECT_GT(record["bytes"], 0);
    }
  }
  EXPECT_EQ(kinds["log"], 6);
  EXPECT_EQ(kinds["evaluation"], 3);
  EXPECT_EQ(kinds["event"], 1);
  for (const char* sample : {"000030", "000060"})
    EXPECT_EQ(contents(folder / "samples" / (std::string(sample) + ".png")).rfind("\x89PNG", 0), 0u) << sample;
  EXPECT_TRUE(fs::exists(folder / "checkpoints/iteration-000000060.safetensors"));
  EXPECT_TRUE(fs::exists(folder / "generator.safetensors"));
  EXPECT_EQ(summary["best"]["iteration"].get<int64_t>() % 20, 0);
  EXPECT_TRUE(summary["best"]["scores"]["stderr"].contains("high_quality"));
  EXPECT_NE(contents(folder / "config.toml").find("seed = 4"), std::string::npos);

  // config.toml alone reproduces the weights, and a finished run is not overwritten.
  const Outcome again = run("agon train runs/md-gan-ring-mlp-4/config.toml --out again --json --quiet");
  EXPECT_EQ(again.err, "");
  EXPECT_EQ(json::parse(again.last_line())["weights_hash"], summary["weights_hash"]);
  const Outcome refused = run("agon train md-gan-ring-mlp --seed 4");
  EXPECT_EQ(refused.code, 2);
  EXPECT_NE(refused.err.find("finished run"), std::string::npos);

  // Commands that read a run.
  EXPECT_EQ(run("agon sample again --count 500 --out points.png").code, 0);
  EXPECT_EQ(run("agon sample again --count 500 --out points.safetensors").code, 0);
  EXPECT_EQ(
      run("agon sample runs/md-gan-ring-mlp-4/checkpoints/iteration-000000060.safetensors --count 500 --out c.png")
          .code,
      0);
  EXPECT_TRUE(contents(folder_ / "c.png") == contents(folder_ / "points.png"));
  EXPECT_EQ(run("agon sample again/generator-best.safetensors --count 500 --out best.png").code, 0);
  EXPECT_NE(run("agon data info points.safetensors").out.find("500"), std::string::npos);
  const Outcome eval = run("agon eval again --data ring --samples 300 --json");
  EXPECT_EQ(json::parse(eval.last_line())["samples"], 300) << eval.err;
  EXPECT_EQ(run("agon eval runs/md-gan-ring-mlp-4/checkpoints/iteration-000000060.safetensors --data ring "
                "--samples 300 --json")
                .last_line(),
            eval.last_line());
  EXPECT_EQ(run("agon eval again --data ring --samples 300").out.rfind("300 samples\n", 0), 0u);
  EXPECT_EQ(run("agon report runs/md-gan-ring-mlp-4 again --out r.html").code, 0);
  const std::string page = contents(folder_ / "r.html");
  EXPECT_EQ(page.rfind("<!doctype html>", 0), 0u);
  for (const char* part : {"<svg", "data:image/png;base64,iVBOR", "md-gan-ring-mlp-4", ">equal<", "Workers lost"})
    EXPECT_NE(page.find(part), std::string::npos) << part;
  EXPECT_EQ(page.find(">differs<"), std::string::npos) << "measured and planned traffic must agree";
  EXPECT_EQ(page.find("://"), std::string::npos) << "the page must be self-contained";
  EXPECT_NE(page.find("<th>training<th>evaluation"), std::string::npos);

  // Timers continue after --resume.
  const json before = json::parse(again.last_line());
  const json longer = json::parse(run("agon train --resume --out again --iterations 80 --json").last_line());
  for (const char* seconds : {"seconds_training", "seconds_evaluating"}) EXPECT_GT(longer[seconds], before[seconds]);
}

TEST_F(Cli, ReportShowsUnfinishedAndFailedRuns) {
  ASSERT_EQ(run("agon train " + kSmall + "--iterations 2 --quiet --out run").code, 0);
  json summary = json::parse(contents(folder_ / "run/summary.json"));
  summary["interrupted"] = true;  // The metrics below are newer than this checkpoint.
  std::ofstream(folder_ / "run/summary.json") << summary;
  std::ofstream(folder_ / "run/metrics.jsonl")
      << R"({"kind": "evaluation", "iteration": 900, "modes": 7, "bytes": 2097152, "seconds_training": 61, )"
      << R"("seconds_simulated": 0.5})"
      << "\n"
      << R"({"kind": "log", "iteration": 950, "seconds_training": 65})"
      << "\n";
  for (const char* image : {"999999.png", "1000000.png"}) std::ofstream(folder_ / "run/samples" / image) << "x";
  ASSERT_EQ(run("agon report run run run run run run run run run --out r.html").code, 0);
  const std::string page = contents(folder_ / "r.html");
  for (const char* part : {"<td>900 (unfinished)<td>7<td>–<td>1:01<td>?<td>2.00 MiB", "run: 7.00 at 0.5<",
                           ">1.5 MiB</text>", "<figure class=\"last\"><figcaption><span>iteration 1000000<",
                           "<span class=\"c0 dashed\">", "<g class=\"c0 dashed\">"})
    EXPECT_NE(page.find(part), std::string::npos) << part;

  fs::remove(folder_ / "run/summary.json");
  std::ofstream(folder_ / "run/failure.txt") << "the loss is < 0";
  ASSERT_EQ(run("agon report run --out r.html").code, 0);
  const std::string failed = contents(folder_ / "r.html");
  for (const char* part : {"<td>900 (failed)<td>", "<p class=bad>the loss is &lt; 0.</p>"})
    EXPECT_NE(failed.find(part), std::string::npos) << part;
  EXPECT_EQ(failed.find("has not finished yet"), std::string::npos);
}

TEST_F(Cli, FindsTheDataFromAnyWorkingDirectory) {
  ASSERT_EQ(run("mkdir data other && agon data synth ring data/points.safetensors").code, 0);
  const std::string command = "agon train " + kSmall + "--json --quiet --data ";
  ASSERT_EQ(run(command + "data/points.safetensors --iterations 20 --out by-path").code, 0);
  ASSERT_EQ(run(command + "points --iterations 20 --out by-name").code, 0);
  const std::string place = (fs::canonical(folder_) / "data/points.safetensors").string();
  const auto resume = [&](const std::string& settings, const std::string& more) {
    const Outcome outcome = run(settings + " agon train --resume --json --quiet " + more);
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    return outcome.code == 0 ? json::parse(outcome.last_line())["weights_hash"] : json();
  };
  const json expected = json::parse(run(command + "points --iterations 40 --out whole").last_line())["weights_hash"];
  for (const std::string folder : {"by-path", "by-name"}) {
    SCOPED_TRACE(folder);
    EXPECT_NE(contents(folder_ / folder / "config.toml").find("path = \"" + place + "\""), std::string::npos);
    const std::string there = "../" + folder;
    const Outcome sample =
        run("cd other && agon sample " + there + "/checkpoints/iteration-000000020.safetensors --count 9 --out x.png");
    EXPECT_EQ(sample.code, 0) << sample.err;
    EXPECT_EQ(resume("cd other &&", "--iterations 30 --out " + there).is_null(), false);
  }
  const auto reports_different_data = [&] {
    const Outcome compared = run("agon compare by-path by-name --json");
    EXPECT_EQ(compared.code, 0) << compared.err;
    return compared.out.find("data.path") != std::string::npos;
  };
  EXPECT_FALSE(reports_different_data());
  // An edited config.toml may hold a relative path. The dataset may also have moved.
  const fs::path config = folder_ / "by-path/config.toml";
  std::string text = contents(config);
  text.replace(text.find(place), place.size(), "data/points.safetensors");
  std::ofstream(config) << text;
  EXPECT_FALSE(reports_different_data());
  EXPECT_EQ(resume("", "--iterations 40 --out by-path"), expected);
  fs::rename(folder_ / "data", folder_ / "elsewhere");
  EXPECT_EQ(resume("export AGON_DATA=$PWD/elsewhere && cd other &&", "--iterations 40 --out ../by-name"), expected);
  fs::rename(folder_ / "elsewhere", folder_ / "hidden");
  const Outcome lost = run("agon train --resume --iterations 50 --out by-name");
  EXPECT_EQ(lost.code, 3);
  EXPECT_NE(lost.err.find("points.safetensors"), std::string::npos) << lost.err;
  EXPECT_EQ(resume("", "--iterations 50 --data hidden/points.safetensors --out by-name").is_null(), false);
}

TEST_F(Cli, InterruptedRunResumesToTheSameWeights) {
  const std::string length = "--iterations 20000 --set run.checkpoint_every=0 --json ";
  const Outcome whole = run("agon train " + kSmall + length + "--out whole");
  ASSERT_EQ(whole.code, 0) << whole.err;
  const pid_t child = start("agon train " + kSmall + length + "--out parts");
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "parts/metrics.jsonl").size() > 10; }));
  kill(child, SIGINT);
  std::this_thread::sleep_for(std::chrono::milliseconds(20));
  kill(child, SIGINT);  // as `timeout` does, which signals a process and then its group
  const Outcome interrupted = finish(child);
  EXPECT_EQ(interrupted.code, 128 + SIGINT) << interrupted.err;
  const json part = json::parse(interrupted.last_line());
  ASSERT_TRUE(part["interrupted"].get<bool>());
  EXPECT_LT(part["iterations"], 20000);
  EXPECT_NE(interrupted.err.find("--resume --out parts"), std::string::npos) << interrupted.err;
  EXPECT_NE(run("agon train " + kSmall + "--out parts").err.find("--resume"), std::string::npos);

  const Outcome other = run("agon train standalone-ring-mlp --resume --out parts");
  EXPECT_EQ(other.code, 2);
  EXPECT_NE(other.err.find("algorithm.name"), std::string::npos) << other.err;

  const Outcome resumed = run("agon train --resume --out parts --json");
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  const json end = json::parse(resumed.last_line()), expected = json::parse(whole.last_line());
  EXPECT_EQ(end["iterations"], 20000);
  EXPECT_FALSE(end["interrupted"].get<bool>());
  EXPECT_EQ(end["weights_hash"], expected["weights_hash"]);
  EXPECT_EQ(end["traffic"], expected["traffic"]);
  EXPECT_EQ(end["seconds_evaluating"], 0) << "no scores were asked for";

  // Lowering run.iterations is an error, because the results would no longer match the settings.
  const Outcome back = run("agon train --resume --out parts --iterations 50");
  EXPECT_EQ(back.code, 2);
  EXPECT_NE(back.err.find("already at iteration 20000, but run.iterations is 50"), std::string::npos) << back.err;
  EXPECT_EQ(json::parse(contents(folder_ / "parts/summary.json")), end);
  EXPECT_NE(contents(folder_ / "parts/config.toml").find("iterations = 20000"), std::string::npos);

  // A finished run can be extended, and then equals a longer one.
  const Outcome longer = run("agon train --resume --out parts --iterations 20200 --json");
  const Outcome straight = run("agon train " + kSmall + "--iterations 20200 --json --out straight");
  EXPECT_EQ(json::parse(longer.last_line())["weights_hash"], json::parse(straight.last_line())["weights_hash"]);
}

TEST_F(Cli, KilledRunResumesToTheSameWeights) {
  const std::string arguments =
      kSmall + "--iterations 4000 --set run.checkpoint_every=20 --set run.log_every=50 --json ";
  const json expected = json::parse(run("agon train " + arguments + "--out whole").last_line());
  const auto logged_bytes = [&] { return contents(folder_ / "killed/metrics.jsonl").size(); };
  int kills = 0;
  Outcome outcome;
  for (int attempt = 0; attempt < 40; ++attempt) {
    const size_t before = logged_bytes();
    const pid_t child = start("agon train " + arguments + "--resume --out killed");
    // Alternate between killing after progress (independent of machine speed) and after a delay (which also hits
    // startup and shutdown).
    if (attempt % 2 == 0)
      wait_for([&] { return logged_bytes() > before || has_ended(child); });
    else
      std::this_thread::sleep_for(std::chrono::milliseconds(37 * attempt % 230));
    kill(child, SIGKILL);
    outcome = finish(child);
    if (outcome.code == 0) break;
    ASSERT_EQ(outcome.code, 128 + SIGKILL) << outcome.err;
    ++kills;
  }
  if (outcome.code != 0) outcome = run("agon train " + arguments + "--resume --out killed");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_GT(kills, 0);
  const json end = json::parse(outcome.last_line());
  EXPECT_EQ(end["weights_hash"], expected["weights_hash"]);
  EXPECT_EQ(end["traffic"], expected["traffic"]);
  // Every log step appears in the metrics exactly once and in order, despite the kills.
  EXPECT_EQ(logged_losses(folder_ / "killed"), logged_losses(folder_ / "whole"));
  EXPECT_EQ(logged_losses(folder_ / "killed").size(), 80u);
  for (const auto& entry : fs::recursive_directory_iterator(folder_ / "killed"))
    EXPECT_EQ(entry.path().string().find(".tmp"), std::string::npos) << entry.path();
}

TEST_F(Cli, WithoutCheckpointsResultsAreNotOverwritten) {
  const std::string command = "agon train " + kSmall + "--quiet --set run.log_every=5 ";
  const auto files = [&](const std::string& folder) {
    std::string all;
    for (const char* name : {"config.toml", "metrics.jsonl", "summary.json", "generator.safetensors"})
      all += contents(folder_ / folder / name);
    return all;
  };
  struct Row {
    const char* name;
    std::vector<std::string> missing;
    int code;
  };
  for (const Row& row : std::vector<Row>{{"finished", {}, 3},
                                         {"without-summary", {"summary.json"}, 3},
                                         {"without-generator", {"generator.safetensors"}, 3},
                                         // A run that was killed before its first checkpoint has no results to protect.
                                         {"killed-early", {"summary.json", "generator.safetensors"}, 0}}) {
    SCOPED_TRACE(row.name);
    const std::string folder = row.name;
    ASSERT_EQ(run(command + "--iterations 20 --out " + folder).code, 0);
    for (const std::string& name : row.missing) fs::remove(folder_ / folder / name);
    for (const auto& entry : fs::directory_iterator(folder_ / folder / "checkpoints")) fs::remove(entry.path());
    const std::string before = files(folder);
    const Outcome outcome = run("agon train --resume --iterations 10 --quiet --out " + folder);
    EXPECT_EQ(outcome.code, row.code) << outcome.err;
    EXPECT_EQ(files(folder) == before, row.code != 0);
    if (row.code != 0) {
      EXPECT_NE(outcome.err.find(folder + "/checkpoints"), std::string::npos) << outcome.err;
    }
  }
}

TEST_F(Cli, IgnoresLeftoversOfAFailedStart) {
  const std::string command = "agon train " + kSmall + "--iterations 5 --quiet --out ";
  struct Row {
    const char* left;
    int code;
  };
  for (const Row& row : {Row{".lock", 0}, Row{"samples/.000000.png.partial", 0}, Row{".config.toml.partial", 0},
                         Row{"checkpoints/.iteration-000000001.safetensors.partial", 0},
                         Row{"checkpoints/iteration-000000001.safetensors", 2}, Row{"samples/holiday.png", 2},
                         Row{"samples/checkpoints/thesis.tex", 2}, Row{"metrics.jsonl", 2}}) {
    SCOPED_TRACE(row.left);
    for (const char* folder : {"samples", "checkpoints"}) fs::create_directories(folder_ / "run" / folder);
    fs::create_directories((folder_ / "run" / row.left).parent_path());
    std::ofstream(folder_ / "run" / row.left) << "x";
    const Outcome outcome = run(command + "run");
    EXPECT_EQ(outcome.code, row.code) << outcome.err;
    if (row.code != 0) {
      EXPECT_EQ(contents(folder_ / "run" / row.left), "x");
    }
    fs::remove_all(folder_ / "run");
  }
}

TEST_F(Cli, MeanOfGeneratorsEqualsOneFedAvgRound) {
  const std::string same = " --iterations 300 --set world.workers=2 --set run.evaluate_every=0 --quiet --out ";
  ASSERT_EQ(run("agon train local-ring-mlp" + same + "local").code, 0);
  ASSERT_EQ(run("agon train fl-gan-ring-mlp --set algorithm.round_iterations=300" + same + "averaged").code, 0);
  const std::string eval = "agon eval --data ring --samples 20000 --json ",
                    checkpoint = "local/checkpoints/iteration-000000300.safetensors";
  const Outcome mean = run(eval + checkpoint + " --mean");
  ASSERT_EQ(mean.code, 0) << mean.err;
  EXPECT_EQ(mean.out, run(eval + "averaged").out);
  EXPECT_NE(mean.out, run(eval + checkpoint).out);
  expect_message(run(eval + "local --mean"), 2, "pass a checkpoint");
  ASSERT_EQ(run("agon train " + kEpochs + "--iterations 1 --quiet --out cells").code, 0);
  expect_message(run(eval + "cells/checkpoints/iteration-000000001.safetensors --mean"), 2, "a mixture");
}

TEST_F(Cli, AResumedRunNeedsNoSummaryAndRepeatsNoEvaluation) {
  const std::string start = "agon train " + kSmall + "--set run.evaluate_every=7 --set eval.samples=50 --json ";
  const json whole = json::parse(run(start + "--iterations 40 --out whole").last_line());
  ASSERT_EQ(run(start + "--iterations 30 --out run").code, 0);
  std::ofstream(folder_ / "run/summary.json") << "{\"scores\": 3, \"interrupted\": \"x\"}";
  const Outcome resumed = run("agon train --resume --out run --iterations 40 --json");
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"], whole["weights_hash"]);
  const std::string metrics = contents(folder_ / "run/metrics.jsonl");
  const Outcome again = run("agon train --resume --out run --json");
  ASSERT_EQ(again.code, 0) << again.err;
  EXPECT_EQ(json::parse(again.last_line())["scores"], whole["scores"]);
  EXPECT_EQ(contents(folder_ / "run/metrics.jsonl"), metrics);
}

TEST_F(Cli, RunStoppedBeforeItsFirstIterationResumes) {
  const std::string start = "agon train md-gan-strokes-mlp --iterations 3 --set run.evaluate_every=0 --quiet --out run";
  const pid_t child = this->start(start);
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "run/.lock"); }));
  kill(child, SIGTERM);
  const Outcome stopped = finish(child);
  ASSERT_EQ(stopped.code, 128 + SIGTERM) << stopped.err;
  const Outcome resumed = run("agon train --resume --out run --quiet --json");
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["iterations"], 3);
}

TEST_F(Cli, SignalAbortsALongIteration) {
  const json whole =
      json::parse(run("agon train " + kEpochs + "--iterations 3 --quiet --json --out whole").last_line());
  const json two = json::parse(run("agon train " + kEpochs + "--iterations 2 --quiet --json --out run").last_line());
  const pid_t second = start("agon train --resume --out run --iterations 3 --json " + kForMinutes);
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "stderr").find("resuming from") != std::string::npos; }));
  EXPECT_TRUE(wait_until_busy(second));
  const Outcome interrupted = stop(second, second, SIGINT);
  EXPECT_EQ(interrupted.code, 128 + SIGINT) << interrupted.err;
  EXPECT_NE(interrupted.err.find(
                "did not finish in time; the last checkpoint is intact; resume with: agon train --resume --out run"),
            std::string::npos)
      << interrupted.err;
  // The result is that of the checkpoint.
  const json summary = json::parse(contents(folder_ / "run/summary.json"));
  EXPECT_EQ(json::parse(interrupted.last_line()), summary);
  EXPECT_EQ(summary["interrupted"], true);
  EXPECT_EQ(summary["iterations"], 2);
  EXPECT_EQ(summary["weights_hash"], two["weights_hash"]);
  const Outcome resumed = run("agon train --resume --out run --iterations 3 --quiet --json " + kAgain);
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"], whole["weights_hash"]);

  // Without a checkpoint there is no result.
  const pid_t first = start("agon train " + kEpochs + kForMinutes + "--out first");
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "first/metrics.jsonl"); }));
  EXPECT_TRUE(wait_until_busy(first));
  const Outcome stopped = stop(first, first, SIGTERM);
  EXPECT_EQ(stopped.code, 4) << stopped.err;
  EXPECT_NE(stopped.err.find("there is no checkpoint yet"), std::string::npos) << stopped.err;

  // A second signal exits immediately.
  const pid_t third = start("agon train " + kEpochs + kForMinutes + "--out third");
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "third/metrics.jsonl"); }));
  EXPECT_TRUE(wait_until_busy(third));
  kill(third, SIGINT);
  EXPECT_TRUE(wait_for([&] { return contents(folder_ / "stderr").find("Ctrl-C again") != std::string::npos; }));
  std::this_thread::sleep_for(std::chrono::milliseconds(600));  // Signals within half a second are one request.
  const Outcome quit = stop(third, third, SIGINT);
  EXPECT_EQ(quit.code, 4) << quit.err;
  EXPECT_EQ(quit.err.find("did not finish in time"), std::string::npos) << quit.err;
}

TEST_F(Cli, TwoRunsDoNotShareAFolder) {
  const pid_t child = start("agon train " + kSmall + "--iterations 1000000 --out shared");
  ASSERT_TRUE(wait_for([&] { return contents(folder_ / "shared/metrics.jsonl").size() > 10; }));
  const std::string command =
      "cd '" + folder_.string() + "' && '" + build_folder() + "/bin/agon' train --resume --out shared 2> second";
  EXPECT_EQ(WEXITSTATUS(std::system(command.c_str())), 2);
  EXPECT_NE(contents(folder_ / "second").find("another agon process is training"), std::string::npos)
      << contents(folder_ / "second");
  kill(child, SIGTERM);
  EXPECT_EQ(finish(child).code, 128 + SIGTERM);
}

TEST_F(Cli, DetectsExternalChangesToARun) {
  const std::string small = "agon train " + kSmall + "--quiet ";
  // A truncated config.toml.
  ASSERT_EQ(run(small + "--iterations 20 --out cut").code, 0);
  const std::string config = contents(folder_ / "cut/config.toml");
  std::ofstream(folder_ / "cut/config.toml") << config.substr(0, config.find("[discriminator]"));
  const Outcome cut = run("agon train --resume --out cut --iterations 30");
  EXPECT_EQ(cut.code, 3) << cut.err;
  EXPECT_NE(cut.err.find("cut/config.toml lacks "), std::string::npos) << cut.err;

  // A moved run folder: the run must not write into a new folder of the same name.
  const pid_t moved = start(small + "--iterations 90000000 --set run.checkpoint_every=50 --out a");
  ASSERT_TRUE(wait_for([&] { return fs::exists(folder_ / "a/summary.json"); }));
  fs::rename(folder_ / "a", folder_ / "b");
  fs::create_directories(folder_ / "a/checkpoints");
  const Outcome outcome = finish(moved);
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.err.find("a was moved or removed"), std::string::npos) << outcome.err;
  EXPECT_FALSE(fs::exists(folder_ / "a/summary.json"));

  // A dataset that is truncated during training.
  ASSERT_EQ(run("agon data synth strokes many.safetensors --count 2000").code, 0);
  const pid_t reader = start(
      "agon train md-gan-strokes-mlp --data many.safetensors --quiet --set run.evaluate_every=0 "
      "--set run.log_every=1 --set run.threads=1 --out c");
  ASSERT_TRUE(wait_for([&] { return !contents(folder_ / "c/metrics.jsonl").empty(); }));
  fs::resize_file(folder_ / "many.safetensors", 4096);
  const Outcome shorter = finish(reader);
  EXPECT_EQ(shorter.code, 3) << shorter.err;
  EXPECT_NE(shorter.err.find("was truncated"), std::string::npos) << shorter.err;
}

// Resuming from an earlier checkpoint also restores the best generator as of that checkpoint.
TEST_F(Cli, BestGeneratorRollsBackWithTheCheckpoint) {
  const std::string command =
      "agon train " + kSmall + "--quiet --out a --resume --set run.evaluate_every=10 --set eval.samples=500 ";
  ASSERT_EQ(run(command + "--iterations 30").code, 0);
  const std::string best = contents(folder_ / "a/generator-best.safetensors");
  ASSERT_EQ(run(command + "--iterations 600").code, 0);
  EXPECT_NE(contents(folder_ / "a/generator-best.safetensors"), best) << "it learns";
  fs::remove(folder_ / "a/checkpoints/iteration-000000600.safetensors");
  ASSERT_EQ(run(command + "--iterations 30").code, 0);
  EXPECT_EQ(contents(folder_ / "a/generator-best.safetensors"), best);
}

/// Writes a run with one iteration to a/. Drawing all of the built-in dataset would take seconds.
const std::string kTrainOnImages =
    "(agon data synth strokes few.safetensors --count 300) && "
    "agon train md-gan-strokes-mlp --data few.safetensors --quiet --iterations 1 --set run.evaluate_every=0 --out a";

TEST_F(Cli, SamplesOfTwoGeneratorsAreNotMixed) {
  ASSERT_EQ(run(kTrainOnImages).code, 0);
  ASSERT_EQ(run("agon sample a --count 5 --out fake/").code, 0);
  const Outcome again = run("agon sample a --seed 2 --count 3 --out fake/");
  EXPECT_EQ(again.code, 2);
  EXPECT_NE(again.err.find("fake/ already contains images"), std::string::npos) << again.err;
}

TEST_F(Cli, NpzFilesAreReproducibleAndReadByPython) {
  const std::string python = "env -u LD_PRELOAD python3 ";  // A preloaded sanitizer would report Python's own leaks.
  if (run(python + "--version").code != 0) GTEST_SKIP() << "python3 is not installed";
  ASSERT_EQ(run(kTrainOnImages).code, 0);
  for (const std::string name : {"x.npz", "y.npz"}) ASSERT_EQ(run("agon sample a --count 5 --out " + name).code, 0);
  EXPECT_EQ(run("cmp x.npz y.npz").code, 0);
  const Outcome extracted = run(python + "-m zipfile --extract x.npz .");  // Also verifies the CRC.
  ASSERT_EQ(extracted.code, 0) << extracted.err;
  const std::string npy = read_text(folder_ / "arr_0.npy");
  EXPECT_TRUE(npy.starts_with("\x93NUMPY"));
  EXPECT_NE(npy.find("'descr': '|u1', 'fortran_order': False, 'shape': (5, 28, 28, 1,)"), std::string::npos);
  EXPECT_EQ(npy.size(), 128u + 5 * 28 * 28);
}

TEST_F(Cli, DivergenceIsExitCodeFour) {
  const Outcome outcome = run("agon train " + kSmall +
                              "--iterations 500 --set run.log_every=1 --set generator.learning_rate=1000 "
                              "--set generator.optimizer=sgd --set discriminator.optimizer=sgd "
                              "--set discriminator.learning_rate=1000 --set gan.loss=wasserstein --out diverged");
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.err.find("NaN or infinite"), std::string::npos) << outcome.err;
  EXPECT_FALSE(fs::exists(folder_ / "diverged/summary.json"));
  EXPECT_EQ(run("agon report diverged --out r.html").code, 0);
  EXPECT_NE(contents(folder_ / "r.html").find("(failed)"), std::string::npos);
}

/// Checks that the run folder contains no partially written files.
void expect_no_partial_files(const fs::path& folder) {
  std::istringstream lines(contents(folder / "metrics.jsonl"));
  for (std::string line; std::getline(lines, line);)
    EXPECT_FALSE(json::parse(line, nullptr, false).is_discarded()) << line;
  for (const auto& entry : fs::recursive_directory_iterator(folder)) {
    const std::string name = entry.path().filename().string();
    EXPECT_TRUE(name == ".lock" || name.front() != '.') << "a temporary file stayed: " << entry.path();
  }
}

TEST_F(Cli, ReportOfManyRunsShowsFewEarlierSamples) {
  ASSERT_EQ(run("agon train md-gan-ring-mlp --iterations 10 --out r1 --set run.sample_every=1").code, 0);
  for (int i = 2; i <= 20; ++i) fs::copy(folder_ / "r1", folder_ / fmt::format("r{}", i), fs::copy_options::recursive);
  const auto images_in_report = [&](const std::string& runs) {
    EXPECT_EQ(run("agon report " + runs + " --force --out page.html").code, 0);
    return std::ranges::distance(contents(folder_ / "page.html") | std::views::split(std::string_view("<img"))) - 1;
  };
  EXPECT_EQ(images_in_report("r1"), 1 + 6);
  EXPECT_EQ(images_in_report("r[0-9]*"), 20 * (1 + 3));
}

TEST_F(Cli, FileSizeLimitLeavesNoPartialFiles) {
  expect_message(run("ulimit -f 20 && agon data synth ring ring.safetensors"), 4, "cannot write ring.safetensors");
  EXPECT_FALSE(fs::exists(folder_ / ".ring.safetensors.partial"));
  // The limit (in blocks of 512 bytes) admits settings and metrics, but no checkpoint of this size.
  const std::string big =
      "md-gan-ring-mlp --iterations 40 --set run.checkpoint_every=10 --set run.evaluate_every=0 --set "
      "run.sample_every=0 ";
  const Outcome outcome = run("ulimit -f 200 && agon train " + big + "--out limited");
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.err.find("limited/checkpoints"), std::string::npos) << outcome.err;
  expect_no_partial_files(folder_ / "limited");
  const json resumed = json::parse(run("agon train --resume --json --out limited").last_line());
  EXPECT_EQ(resumed["weights_hash"],
            json::parse(run("agon train " + big + "--json --out whole").last_line())["weights_hash"]);
}

/// The newest checkpoint's iteration; 0 without one.
int64_t last_checkpoint(const fs::path& folder) {
  int64_t last = 0;
  for (const auto& entry : fs::directory_iterator(folder / "checkpoints")) {
    const std::string name = entry.path().stem().string();
    last = std::max<int64_t>(last, std::stoll(name.substr(name.rfind('-') + 1)));
  }
  return last;
}

TEST_F(Cli, ALostGpuIsExitCodeFourAndTheCheckpointIsGood) {
  const std::string emulated = "export AGON_CUDA_ALGO=tiles && ",
                    lost_later = "export CUDA_EMULATION_LOSE_AFTER=150 AGON_SELF_CHECK=0 && ";
  const std::string arguments =
      kSmall + "--device cuda-emulated --quiet --json --set run.checkpoint_every=10 --set run.log_every=1 ";
  const Outcome whole = run(emulated + "agon train " + arguments + "--iterations 200 --out whole");
  ASSERT_EQ(whole.code, 0) << whole.err;
  const json expected = json::parse(whole.last_line());

  const Outcome lost = run(emulated + lost_later + "agon train " + arguments + "--iterations 200 --out lost");
  EXPECT_EQ(lost.code, 4);
  EXPECT_EQ(lost.out, "");
  EXPECT_EQ(lost.err.rfind("agon: the GPU was lost while ", 0), 0u) << lost.err;
  EXPECT_EQ(std::count(lost.err.begin(), lost.err.end(), '\n'), 1) << lost.err;
  EXPECT_NE(lost.err.find("--resume"), std::string::npos) << lost.err;
  EXPECT_TRUE(json::parse(contents(folder_ / "lost/summary.json")).at("interrupted").get<bool>());
  expect_no_partial_files(folder_ / "lost");
  const int64_t last = last_checkpoint(folder_ / "lost");
  ASSERT_GE(last, 10) << "lost too early for this test";
  ASSERT_LT(last, 190) << "lost too late for this test";
  fs::copy(folder_ / "lost", folder_ / "moved", fs::copy_options::recursive);

  const Outcome resumed = run(emulated + "agon train --resume --json --out lost");
  ASSERT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["weights_hash"], expected["weights_hash"]);

  // Resuming on the CPU gives the same weights as for a run that stopped cleanly at the same iteration.
  const Outcome part = run(emulated + "agon train " + arguments + "--out part --iterations " + std::to_string(last));
  ASSERT_EQ(part.code, 0) << part.err;
  std::vector<json> ends;
  for (const char* folder : {"moved", "part"}) {
    const Outcome outcome =
        run("agon train --resume --device cpu --iterations 200 --json --out " + std::string(folder));
    ASSERT_EQ(outcome.code, 0) << outcome.err;
    ends.push_back(json::parse(outcome.last_line()));
    EXPECT_EQ(ends.back()["device"].get<std::string>().rfind("cpu", 0), 0u);
    EXPECT_EQ(ends.back()["iterations"], 200);
  }
  EXPECT_EQ(ends[0]["weights_hash"], ends[1]["weights_hash"]);
  EXPECT_EQ(ends[0]["traffic"], expected["traffic"]);
}

TEST_F(Cli, FullDiskLeavesNoPartialFiles) {
  const fs::path disk = folder_ / "disk";
  fs::create_directory(disk);
  if (mount("tmpfs", disk.c_str(), "tmpfs", 0, "size=6m") != 0)
    GTEST_SKIP() << "needs root: only root can mount a small file system";
  // There is room for two checkpoints: the older one is deleted before the next is written.
  const std::string small = "md-gan-ring-mlp --iterations 20 --set run.checkpoint_every=5 --set run.evaluate_every=0 ";
  EXPECT_EQ(run("agon train " + small + "--out disk/small").code, 0);
  fs::remove_all(disk / "small");
  ASSERT_EQ(mount("tmpfs", disk.c_str(), "tmpfs", MS_REMOUNT, "size=3m"), 0);
  const std::string arguments =
      "md-gan-ring-mlp --iterations 400 --set run.checkpoint_every=5 --set run.keep_checkpoints=1000 "
      "--set run.evaluate_every=0 --set run.log_every=1 ";
  const Outcome outcome = run("agon train " + arguments + "--out disk/run");
  EXPECT_EQ(outcome.code, 4) << outcome.err;
  EXPECT_NE(outcome.err.find("disk/run"), std::string::npos) << outcome.err;
  EXPECT_NE(outcome.err.find("No space left"), std::string::npos) << outcome.err;
  expect_no_partial_files(disk / "run");
  std::ofstream(disk / "filler") << std::string(4 << 20, 'x');  // Fill the disk completely.
  for (const int code : {4, 0}) {
    if (code == 0) {
      ASSERT_EQ(mount("tmpfs", disk.c_str(), "tmpfs", MS_REMOUNT, "size=300m"), 0);
    }
    const Outcome start = run("agon train " + kSmall + "--iterations 5 --out disk/none");
    EXPECT_EQ(start.code, code) << start.err;
    EXPECT_EQ(fs::exists(disk / "none/config.toml"), code == 0);
  }
  const Outcome resumed = run("agon train --resume --json --out disk/run");
  EXPECT_EQ(resumed.code, 0) << resumed.err;
  EXPECT_EQ(json::parse(resumed.last_line())["iterations"], 400);
  umount(disk.c_str());
}

}  // namespace cli_test
}  // namespace agon::command_line
