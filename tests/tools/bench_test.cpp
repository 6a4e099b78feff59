// End-to-end tests of agon-bench, tools/device-check and its result table.
#include <regex>
#include <set>

#include "tests/support/command_line.h"

namespace agon::command_line {
namespace bench_test {

const std::string kBench = "'" + build_folder() + "/bin/agon-bench' ";

class BenchTest : public Cli {
 protected:
  /// Returns the JSON output of `agon-bench iteration`, and checks that two lines of text precede it.
  json iteration(const std::string& arguments) {
    const Outcome outcome = run(kBench + "iteration " + arguments + " --json");
    EXPECT_EQ(outcome.code, 0) << outcome.err;
    EXPECT_EQ(std::count(outcome.out.begin(), outcome.out.end(), '\n'), 3) << outcome.out;
    return json::parse(outcome.last_line());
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

TEST_F(BenchTest, UsageErrorsAreOneMessageWithCodeTwo) {
  for (const std::string arguments : {"--nonsense", "iteration", "--compare old.json", "--threads many"}) {
    const Outcome outcome = run(kBench + arguments);
    EXPECT_EQ(outcome.code, 2) << outcome.err;
    EXPECT_EQ(outcome.err.rfind("agon-bench: ", 0), 0u) << outcome.err;
    EXPECT_EQ(std::count(outcome.err.begin(), outcome.err.end(), '\n'), 1) << outcome.err;
  }
}

TEST_F(BenchTest, TimesCollectivesOverRanks) {
  const std::string command = "CUDA_EMULATION_DEVICES=3 TMPDIR=. timeout 120 " + kBench +
                              "collectives --device cuda-emulated --benchmark_filter=/4KiB/ --benchmark_format=json ";
  const Outcome outcome = run(command + "--ranks 2,3");
  ASSERT_EQ(outcome.code, 0) << outcome.err;
  const json rows = json::parse(outcome.out)["benchmarks"];
  EXPECT_EQ(rows.size(), 2u * (5 + 4)) << "all-reduce only over NCCL";
  for (const json& row : rows) EXPECT_GT(row.value("GB/s", 0.), 0) << row;
  const Outcome too_many = run(command + "--ranks 4");
  EXPECT_EQ(too_many.code, 2);
  EXPECT_NE(too_many.err.find("there are only 3"), std::string::npos) << too_many.err;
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
  const Outcome outcome = run("python3 " + source_folder() + "/tools/dev/lib/device-table.py check");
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
  for (const char* row :
       {"gemm/mlp D1 forward/fp32/R10", "gemm/mlp G1 weight grad/fp32/R1", "gemm/mnist D1 input grad/bf16/R100",
        "gemm/celeba D1 forward/fp32/R10", "gemm/lipizzaner D1 forward/fp32/R100", "gemm/tfgan G2 forward/fp32/R1",
        "conv/mnist D6/forward/fp32/R10", "conv/cifar G3/weight grad/bf16/R1", "conv/celeba D6/input grad/fp32/R10",
        "conv/tfgan D2/forward/fp32/R1", "conv/mnist-dcgan G1/forward/fp32/R10", "conv/dcgan-64 G1/forward/fp32/R10",
        "conv/dcgan-64 D4/weight grad/fp32/plain oneDNN/R1"})
    EXPECT_TRUE(names.count(row + std::string("/cpu/real_time"))) << row;
  const Outcome one = run(kBench +
                          "--device cpu --threads 1 --benchmark_filter='conv/mnist-dcgan G1/forward/fp32/R1/' "
                          "--benchmark_min_time=0.01 --benchmark_format=json");
  const json row = json::parse(one.out)["benchmarks"].at(0);
  EXPECT_FALSE(row.contains("error_occurred")) << one.out;
  EXPECT_GT(row["GFLOP/s"], 0);
}

}  // namespace bench_test
}  // namespace agon::command_line
