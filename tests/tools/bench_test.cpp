// End-to-end tests of agon-bench, tools/device-check and its result table.
#include <fstream>
#include <regex>
#include <set>

#include "kernels/error.h"
#include "tests/support/command_line.h"

namespace agon::command_line {
namespace bench_test {

const std::string kWrongLibraries =  // LD_PRELOAD does not allow spaces.
    "LD_LIBRARY_PATH='" + build_folder() + "/lib':\"$LD_LIBRARY_PATH\" LD_PRELOAD=libwrong_libraries.so ";
const std::string kOnce = " --benchmark_min_time=0 --benchmark_repetitions=1 --benchmark_format=json";
const std::string kBench = "timeout 120 '" + build_folder() + "/bin/agon-bench' ";

class BenchTest : public Cli {
 protected:
  /// Returns the JSON output of `agon-bench iteration`, and checks that two lines of text precede it.
  json iteration(const std::string& arguments) {
    const Outcome outcome = run(kBench + "iteration " + arguments + " --json");
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    EXPECT_EQ(std::count(outcome.out.begin(), outcome.out.end(), '\n'), 3) << outcome.out;
    return json::parse(outcome.last_line());
  }
  /// Returns the rows of a command that must succeed.
  json rows_of(const std::string& command) {
    const Outcome outcome = run(command + kOnce);
    EXPECT_EQ(outcome.code, 0) << command << outcome.err;
    return json::parse(outcome.out)["benchmarks"];
  }
  void expect_failure(const std::string& command, ErrorCode code, const std::string& message) {
    const Outcome outcome = run(command + kOnce);
    EXPECT_EQ(outcome.code, static_cast<int>(code)) << command;
    EXPECT_NE(outcome.err.find(message), std::string::npos) << command << "\n" << outcome.err;
  }
  json plan(const std::string& arguments) {
    const Outcome outcome = run("agon plan " + arguments + " --json");
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    return json::parse(outcome.last_line());
  }
  static void expect_roofline(const json& result) {
    const json& roofline = result["roofline"];
    const double memory = 1e6 * roofline["bytes"].get<double>() / roofline["bytes_per_second"].get<double>(),
                 compute = 1e6 * roofline["flops"].get<double>() / roofline["flops_per_second"].get<double>(),
                 launch = roofline["microseconds_launch"], min = roofline["microseconds"];
    EXPECT_GT(memory, 0);
    EXPECT_GT(compute, 0);
    EXPECT_NEAR(min, std::max(memory + launch, compute), 1e-6 * min);
    EXPECT_NEAR(roofline["times"], result["microseconds"].get<double>() / min, 1e-6 * roofline["times"].get<double>());
  }
};

TEST_F(BenchTest, ShowsEachLayerBesideItsRoofline) {
  const Outcome outcome = run(kBench + "iteration md-gan-ring-mlp --iterations 3 --layers --json");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  std::set<std::string> networks;
  for (const json result = json::parse(outcome.last_line()); const json& layer : result["parts"]) {
    const std::string what = layer["what"];
    networks.insert(what.substr(0, what.find('.')));
    EXPECT_GT(layer["microseconds"], 0) << what;
    EXPECT_GE(layer["times"], 1) << what;
    EXPECT_TRUE(layer.contains("microseconds_roofline")) << what;
  }
  EXPECT_EQ(networks, (std::set<std::string>{"discriminator", "generator", "outside the layers"}));
}

TEST_F(BenchTest, TimesALayerOfAPlugin) {
  const Outcome outcome =
      run(kBench + "iteration md-gan-ring-mlp --iterations 3 --layers --json --plugin '" + build_folder() +
          R"(/lib/liblayer_and_term.so' --set 'generator.layers=["linear 8", "squared_relu", "linear 2"]')");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_NE(outcome.last_line().find("squared_relu"), std::string::npos) << outcome.out;
}

TEST_F(BenchTest, PartsHaveThePerformedProductsBesideTheLibrary) {
  std::ofstream(folder_ / "small.toml") << R"(
    data.path = "strokes"
    algorithm = {name = "standalone", batch_size = 2}
    world.workers = 1
    gan = {conditional = "no", latent_dim = 5}
    generator.layers = ["linear 784", {layer = "reshape", height = 28, width = 28, channels = 1}]
    discriminator.layers = [{layer = "conv2d", out_channels = 3, kernel_size = 4, stride = 2, padding = 1},
                            "flatten", "linear 1"])";
  const Outcome outcome =
      run(kBench + "--benchmark_min_time=0 iteration small.toml --device cpu --iterations 1 --parts --json");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  EXPECT_NE(outcome.out.find("speedup over oneDNN"), std::string::npos) << outcome.out;
  double flops = 0, reorder = 0;
  for (const json result = json::parse(outcome.last_line()); const json& part : result["parts"]) {
    ASSERT_EQ(part.contains("product_microseconds"), part["flops"] > 0) << part;
    if (part["flops"] == 0) continue;
    flops += part["flops"].get<double>();
    const json& times = part["product_microseconds"];
    EXPECT_GT(times["agon"], 0) << part;
    EXPECT_GT(times["onednn"], 0) << part;
    reorder += times["onednn_with_reorder"].get<double>() - times["onednn"].get<double>();
  }
  EXPECT_GT(reorder, 0);
  // Multiply-adds of one pass over one sample. Along each axis, 2 of the convolution's 14 x 4 taps meet the padding.
  constexpr double kGenerator = 5 * 784, kConvolution = 54 * 54 * 3, kHead = 14 * 14 * 3;
  // The discriminator's step has 4 samples and no gradient of the images. The generator's has 2, and no gradient of the
  // discriminator's weights or of the noise.
  constexpr double kDiscriminatorStep = 2 * kGenerator + 4 * (2 * kConvolution + 3 * kHead);
  constexpr double kGeneratorStep = 2 * (2 * kGenerator + 2 * kConvolution + 2 * kHead);
  EXPECT_NEAR(flops, 2 * (kDiscriminatorStep + kGeneratorStep), 1e-3);
}

TEST_F(BenchTest, UsageErrorsAreOneMessageWithCodeTwo) {
  for (const std::string arguments : {"--nonsense", "iteration", "--compare old.json", "--threads many"}) {
    const Outcome outcome = run(kBench + arguments);
    EXPECT_EQ(outcome.code, 2) << outcome.err;
    EXPECT_EQ(outcome.err.rfind("agon-bench: ", 0), 0u) << outcome.err;
    EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1) << outcome.err;
  }
}

TEST_F(BenchTest, TimesCollectivesOverRanks) {
  const std::string command =
      "CUDA_EMULATION_DEVICES=3 TMPDIR=. " + kBench + "collectives --device cuda-emulated --bytes 4K" + kOnce + " ";
  const Outcome outcome = run(command + "--ranks 2,3");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const json rows = json::parse(outcome.out)["benchmarks"];
  EXPECT_EQ(rows.size(), 2u * (5 + 4)) << "all-reduce only over NCCL";
  for (const json& row : rows) EXPECT_GT(row.value("busbw GB/s", 0.), 0) << row;
  const Outcome too_many = run(command + "--ranks 4");
  EXPECT_EQ(too_many.code, 2);
  EXPECT_NE(too_many.err.find("there are only 3"), std::string::npos) << too_many.err;
}

TEST_F(BenchTest, IterationOutlastsTheScheduleOfAShortRun) {
  const json result =
      iteration("md-gan-ring-mlp --iterations 3 --set run.iterations=1 --set generator.schedule=linear");
  EXPECT_EQ(result["iterations"], 3);
}

TEST_F(BenchTest, IterationTimesFeatureDiscriminatorsThatStartLate) {
  std::ofstream(folder_ / "late.toml") << R"(
    data.path = "ring"
    generator.layers = ["linear 8", "relu", "linear 2"]
    discriminator.layers = [{layer = "linear", out_features = 64, frozen = true},
                            {layer = "linear", out_features = 1, output = true},
                            {layer = "linear", out_features = 1, input = "input"}]
    gan.conditional = "no"
  )";
  const auto flops = [&](const std::string& start) {
    return iteration("late.toml --iterations 3 --set discriminator.backbone_start=" + start)["roofline"]["flops"];
  };
  const double from_the_start = flops("0");
  EXPECT_EQ(flops("0.5"), from_the_start);
  EXPECT_LT(flops("1"), from_the_start);
}

TEST_F(BenchTest, IterationReportsRooflineAndPlannedMemory) {
  const std::string settings = "md-gan-mnist-mlp --set world.workers=3 --set algorithm.kappa=2";
  const json result = iteration(settings + " --device cpu --threads 1 --iterations 3"), planned = plan(settings);
  EXPECT_EQ(result["device"], "cpu");
  expect_roofline(result);
  EXPECT_EQ(result["roofline"]["microseconds_launch"], 0) << "the CPU has no graphs";
  // Bytes per parameter: forward 4, backward 4, Adam 24. Each discriminator does one more forward and backward for F_n.
  const double G = planned["parameters"]["generator"].get<double>() + planned["parameters"]["embedding"].get<double>(),
               D = planned["parameters"]["discriminator"];
  EXPECT_EQ(result["roofline"]["bytes"], (4 + 4 + 24) * G + 3 * (4 + 4 + 24 + 4 + 4) * D);
  EXPECT_EQ(result["roofline"]["flops"], planned["flops"]["per_iteration"].get<double>());
  // It trains on 20,000 of the 60,000 images, each with a label and a shuffle index.
  const double memory =
      planned["memory"]["total"].get<double>() - planned["memory"]["evaluation"].get<double>() - 40000 * (784 + 8);
  EXPECT_EQ(result["memory"]["planned"], memory);
  EXPECT_GT(result["memory"]["bytes"], 0.9 * memory);
  EXPECT_LT(result["memory"]["bytes"], 1.5 * memory);
}

TEST_F(BenchTest, TheForecastCountsWhatThePlanDoes) {
  const std::string settings = "md-gan-mnist-cnn --set world.workers=3 algorithm.swap_epochs=0";
  const auto forecast = [&](const std::string& more) {
    const Outcome outcome = run(kBench + "forecast " + settings + " --json " + more);
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    EXPECT_NE(outcome.out.find("not a measurement"), std::string::npos);
    return json::parse(outcome.last_line());
  };
  const json fp32 = forecast(""), tf32 = forecast("--set run.precision=tf32");
  const double flops = plan(settings)["flops"]["per_iteration"];
  EXPECT_NEAR(fp32["total"]["flops"], flops, 1e-9 * flops);
  EXPECT_EQ(fp32["total"]["tensor_flops"], 0);
  EXPECT_EQ(forecast("--set run.precision=tf32 --gpu t4")["total"]["tensor_flops"], 0) << "it has none for tf32";
  const json& convolutions = tf32["operations"]["Convolution"];
  EXPECT_EQ(convolutions["tensor_flops"], convolutions["flops"]);
  EXPECT_LT(tf32["total"]["seconds"], fp32["total"]["seconds"]);
  // An A100 moves 1555 GB/s, of which 80% are assumed, and a node takes 2.5 us.
  const json& steps = fp32["operations"]["Step"];
  EXPECT_NEAR(steps["seconds"], steps["bytes"].get<double>() / 1244e9 + 2.5e-6 * steps["nodes"].get<double>(), 1e-12);
  EXPECT_NE(run(kBench + "forecast " + settings + " --gpu 4090").err.find("A100,H100,T4"), std::string::npos);
  EXPECT_EQ(fp32["fits"], true);
  EXPECT_EQ(forecast("--gpu T4 --set algorithm.batch_size=19000")["fits"], false);
}

TEST_F(BenchTest, TheForecastTakesTheAutomaticSettingsOfItsGpu) {
  const std::string command = kBench + "forecast auto --data strokes --json --set run.";
  for (const auto& [gpu, precision] : {std::pair{"H100", "tf32"}, {"T4", "fp32"}})
    EXPECT_EQ(json::parse(run(command + "tflop=100 --gpu " + gpu).last_line())["precision"], precision);
  EXPECT_NE(run(command + "minutes=1").err.find("run.tflop"), std::string::npos);
}

TEST_F(BenchTest, AGpusMemoryIsCountedAndItsGraphsAreLaunched) {
  const std::string settings = "md-gan-mnist-mlp --set world.workers=2 --set algorithm.batch_size=2";
  const json result = iteration(settings + " --device cuda-emulated --iterations 1");
  EXPECT_EQ(result["device"], "cuda-emulated:0");
  expect_roofline(result);
  EXPECT_GT(result["roofline"]["microseconds_launch"], 0);
  EXPECT_NEAR(result["memory"]["bytes"], result["memory"]["planned"], 4 << 20);
}

// Runs device-check in a mock bundle whose agon-bench hangs.
TEST_F(BenchTest, DeviceCheckKeepsPartialResultsOnTimeout) {
  const fs::path bundle = folder_ / "bundle", archive = folder_ / "out/device-check.tar.gz";
  fs::create_directories(bundle / "bin");
  fs::create_directory(bundle / "share");
  fs::copy(source_folder() + "/tools/device-check", bundle);
  fs::copy(source_folder() + "/tools/dev/lib/device-check", bundle / "share/device-check");
  fs::copy(source_folder() + "/tools/dev/lib/device-table.py", bundle / "share");
  for (const char* program : {"agon", "optimizers_test", "matrix_kernels_test"})
    fs::create_symlink(fs::path(build_folder()) / "bin" / program, bundle / "bin" / program);
  std::ofstream(bundle / "bin/agon-bench") << "#!/bin/sh\nexec sleep 1000\n";
  fs::permissions(bundle / "bin/agon-bench", fs::perms::owner_all);
  const std::string check = "bundle/device-check --device cuda-emulated --out out ";

  const auto start = std::chrono::steady_clock::now();
  const Outcome first = run(check + "--minutes 0.25 speed look");
  EXPECT_LT(std::chrono::steady_clock::now() - start, std::chrono::seconds(60));
  EXPECT_EQ(first.code, 1) << first.err;
  for (const char* part : {"timed out", "speed FAILED", "out of time"})
    EXPECT_NE(first.out.find(part), std::string::npos) << part << "\n" << first.out;
  EXPECT_EQ(run("tar -xzf " + archive.string() + " ./steps/speed").code, 0);

  // --continue keeps the results of the first run.
  const Outcome second = run(check + "--minutes 2 --continue out/device-check.tar.gz look");
  EXPECT_EQ(second.code, 0) << second.out;
  std::vector<const char*> parts = {"kernel ok", "gemm ok", "convolution ok", "graph ok"};
  if (run("python3 -c 'import json'").code == 0) parts.insert(parts.end(), {"| speed | FAILED |", "| look | ok |"});
  for (const char* part : parts) {
    std::string squeezed = std::regex_replace(second.out, std::regex(" +"), " ");
    EXPECT_NE(squeezed.find(part), std::string::npos) << part << "\n" << second.out;
  }
}

TEST_F(BenchTest, DeviceCheckTableComparesRooflineAndPyTorch) {
  if (run("python3 -c 'import json'").code != 0) GTEST_SKIP() << "no python3 here";
  json result = iteration("md-gan-ring-mlp --set world.workers=2 --device cpu --threads 1 --iterations 3");
  result["microseconds"] = 300, result["microseconds_queueing"] = 20;
  result["roofline"]["microseconds"] = 200, result["memory"] = {{"bytes", 7 << 20}, {"planned", 6 << 20}};
  fs::create_directory(folder_ / "check");
  const auto write = [&](const char* file, const std::vector<json>& rows) {
    std::ofstream lines(folder_ / "check" / file);
    for (const json& row : rows) lines << row.dump() << "\n";
    lines << "{\"name\": \"cut o";
  };
  json other = result;
  result["name"] = "mnist-mlp fp32", other["name"] = "mnist-mlp N=1000";
  write("iterations.jsonl", {result, other});
  write("pytorch.jsonl", {{{"name", "mnist-mlp fp32 eager"}, {"iters_per_s", 100}},
                          {{"name", "mnist-mlp fp32 graph"}, {"iters_per_s", 1000}}});
  const Outcome outcome = run("python3 '" + source_folder() + "/tools/dev/lib/device-table.py' check");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const std::string batch = std::to_string(result["batch"].get<int>());
  for (const std::string& part :
       {"| mnist-mlp fp32 | 2 | " + batch + " | 300.0 | 200.0 | 1.50 | 20.0 | 7 | 6 | 33.3 x | 3.3 x (graph) |",
        "| mnist-mlp N=1000 | 2 | " + batch + " | 300.0 | 200.0 | 1.50 | 20.0 | 7 | 6 | - | - |"})
    EXPECT_NE(outcome.out.find(part), std::string::npos) << part << "\n" << outcome.out;
}

TEST_F(BenchTest, TheNetworksOfThePapersHaveTheirRows) {
  const std::string all = run(kBench + "--device cpu --threads 1 --benchmark_list_tests=true").out;
  std::istringstream lines(all);
  std::set<std::string> names;
  for (std::string line; std::getline(lines, line);) EXPECT_TRUE(names.insert(line).second) << line << " twice";
  for (const std::string& name : names)
    EXPECT_TRUE(std::regex_search(name, std::regex(R"(\dx\d|=\d)"))) << name << " has no shape";
  for (const char* row : {"linear/mlp D1/20x784 to 512/forward/fp32/R1/", "conv2d/mnist D6/",
                          "conv_transpose2d/dcgan-64 G2/", "conv2d/auto-celeba "})
    EXPECT_NE(all.find(row), std::string::npos) << row;
  EXPECT_GT(rows_of(kBench + "--device cpu --benchmark_filter='^[^/]*/R1/|jpeg|auto-mnist'").size(), 40u);
}

TEST_F(BenchTest, SweepsShapesBesideTheLibrary) {
  const std::pair<std::string, size_t> cases[] = {
      {"conv2d --size 9x6 --in 4,16 --out 8 --kernel 3x2 --stride 2 --pad 1x0 --groups 1,4", 12},
      {"conv_transpose2d --size 3 --in 8 --out 3 --kernel 3 --stride 2 --output-pad 1", 3},
      {"linear --in 33 --out 1,17", 6}};
  for (const auto& [layer, count] : cases)
    for (const std::string device : {"cpu --precision fp32,bf16", "cuda-emulated --precision fp32,tf32"}) {
      const json rows = rows_of(kBench + layer + " --batch 2 --replicas 1,2 --threads 2 --device " + device);
      ASSERT_EQ(rows.size(), 4 * count);
      EXPECT_GT(rows[0].value("roofline%", 0.), 0) << rows[0];
      EXPECT_EQ(rows[0].value("speedup", 0.) > 0, rows[0].value("waiting%", 0.) <= 20) << rows[0];
    }
  EXPECT_EQ(rows_of(kBench + "adam --count 1,1001 --cold --device cpu").size(), 2u);
}

TEST_F(BenchTest, LeavesOutSpeedupsOnABusyCore) {
  const std::string core = fmt::format("taskset -c {} ", sched_getcpu());
  for (const std::string& load : {std::string("true"), core + "timeout 60 sh -c 'while :; do :; done'"}) {
    const Outcome outcome =
        run(fmt::format("sh -c \"{} & {}linear --in 64 --out 64 --threads 1 --device cpu --benchmark_filter=forward "
                        "--benchmark_min_time=0.1 --benchmark_repetitions=1 --benchmark_format=json; kill \\$!\"",
                        load, core + kBench));
    const double waiting = json::parse(outcome.out)["benchmarks"][0]["waiting%"];
    EXPECT_EQ(outcome.err.find("warning: threads waited") != std::string::npos, waiting > 20) << outcome.err;
    EXPECT_EQ(json::parse(outcome.out)["benchmarks"][0].contains("speedup"), waiting <= 20) << outcome.out;
  }
}

TEST_F(BenchTest, RefusesBadShapes) {
  for (const auto& [arguments, message] :
       {std::pair{"linear --in 0 --out 1", "for --in, found \"0\""},
        {"conv2d --size 2 --in 1 --out 1 --kernel 3 --stride 2", "at least one pixel"},
        {"conv2d --size 4 --in 3 --out 4 --kernel 3 --groups 2", "divide the channels"},
        {"conv2d --size 999999999 --in 999999999 --out 4 --kernel 3", "GB of memory"},
        {"adam --count 99999999999999", "GB of memory"},
        {"collectives", "agon launch"}})
    expect_failure(kBench + arguments + " --device cpu", ErrorCode::kUsage, message);
}

TEST_F(BenchTest, AWrongOutputFailsTheCommand) {
  expect_failure(kWrongLibraries + kBench + "linear --batch 600 --in 40 --out 40 --device cpu", ErrorCode::kRun,
                 "by oneDNN");
  expect_failure(
      "CUDA_EMULATION_COMPUTES=0 AGON_SELF_CHECK=0 " + kBench + "linear --in 4 --out 4 --device cuda-emulated",
      ErrorCode::kRun, "as in double precision");
  for (const char* rows :
       {"conv2d --size 4 --in 2 --out 2 --kernel 3", "adam --count 9", "--benchmark_filter=^blend/R1/"})
    expect_failure("CUDA_EMULATION_COMPUTES=0 AGON_SELF_CHECK=0 " + kBench + rows + " --device cuda-emulated",
                   ErrorCode::kRun, "wrong output");
}

TEST_F(BenchTest, ChecksCollectivesBetweenProcesses) {
  for (const std::string over : {"grpc", "mpi"}) {
    if (!fs::exists(build_folder() + "/lib/libagon_" + over + ".so")) GTEST_SKIP() << "no plugin for " << over;
    const std::string launch = "timeout 120 '" + build_folder() + "/bin/agon' launch --ranks 3 --over " + over +
                               " -- bench collectives --bytes 4,600K --device ";
    const json rows = rows_of(launch + "cpu");
    ASSERT_EQ(rows.size(), 8u);
    EXPECT_NEAR(rows[1]["busbw GB/s"].get<double>() * rows[1]["real_time"].get<double>(), 2 * 614.4, 0.01)
        << "kB that leave the root";
    EXPECT_EQ(rows[1].contains("MPI us"), over == "mpi");
    if (over == "grpc")
      EXPECT_EQ(rows_of("CUDA_EMULATION_DEVICES=3 TMPDIR=. " + launch + "cuda-emulated").size(), 18u);
    else
      expect_failure(kWrongLibraries + launch + "cpu", ErrorCode::kRun, "wrong output");
  }
  const std::string mpirun = "mpirun --allow-run-as-root --oversubscribe -n 3 ";  // without fault tolerance or staging
  EXPECT_EQ(rows_of(mpirun + kBench + "collectives --bytes 600K --device cpu").size(), 4u);
}

TEST_F(BenchTest, CompareFailsOnSlowerBrokenAndMissingRows) {
  const auto write = [&](const char* file, const std::vector<double>& times, double waiting = 0) {
    json rows(5, {{"run_name", "steady"}, {"real_time", 1}});
    for (const double time : times)
      rows.push_back({{"run_name", "row"}, {"real_time", time}, {"waiting%", waiting}, {"error_occurred", time == 0}});
    std::ofstream(folder_ / file) << json{{"benchmarks", rows}}.dump(2);
  };
  write("old.json", {100, 101, 102, 103, 160});
  const std::tuple<std::vector<double>, int, const char*> cases[] = {
      {{115, 116, 117, 118, 119}, 1, "1 slower"},
      {{101, 130, 150, 170, 200}, 0, "1 too noisy"},
      {{80, 81, 82, 83, 84}, 0, "1 faster"},
      {{100, 100, 100, 100, 0}, 1, "1 broken"},
      {{}, 1, "1 missing"},
      {{100}, static_cast<int>(ErrorCode::kData), "at least 5 repetitions"}};
  for (const auto& [times, code, message] : cases) {
    write("new.json", times);
    const Outcome outcome = run(kBench + "--compare old.json new.json");
    EXPECT_EQ(outcome.code, code) << message;
    EXPECT_NE((outcome.out + outcome.err).find(message), std::string::npos) << outcome.out << outcome.err;
  }
  write("new.json", {200, 200, 200, 200, 200}, /*waiting=*/100);
  EXPECT_EQ(run(kBench + "--compare old.json new.json").code, 0) << "one of two threads had no core";
  std::ofstream(folder_ / "old.json") << run(kBench + "iteration md-gan-ring-mlp --iterations 5 --json").out;
  EXPECT_NE(run(kBench + "--compare old.json old.json").out.find("1 the same"), std::string::npos);
}

}  // namespace bench_test
}  // namespace agon::command_line
