// agon-bench: microbenchmarks of the device operations, at the shapes of the papers' networks, on every device found.
#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <string_view>

#include "kernels/error.h"
#include "kernels/runtime/log.h"
#include "tools/bench/bench.h"

namespace agon::bench {

void add_row(const Bench& bench, const std::string& name, Work work, RowFactory make) {
  const double min = bench.roofline.seconds(work);
  // Enqueue many operations per synchronization on a GPU, as training does. Otherwise synchronization would dominate.
  const int queued = bench.is_cpu() ? 1 : 20;
  benchmark::RegisterBenchmark((name + "/" + bench.device->name()).c_str(),
                               [=, device = bench.device](benchmark::State& state) {
                                 std::function<void()> run;
                                 try {
                                   run = make(device);
                                   if (!run) return state.SkipWithError("not available");
                                   for (int i = 0; i < 3; ++i) {  // Warmup: plans, workspaces, graphs.
                                     for (int n = 0; n < queued; ++n) run();
                                     device->synchronize();
                                   }
                                 } catch (const Error& error) {
                                   return state.SkipWithError(error.what());
                                 }
                                 using Clock = std::chrono::steady_clock;
                                 const auto start = Clock::now();
                                 while (state.KeepRunningBatch(queued)) {
                                   for (int n = 0; n < queued; ++n) run();
                                   device->synchronize();
                                 }
                                 const double seconds = std::chrono::duration<double>(Clock::now() - start).count();
                                 const auto rate = benchmark::Counter::kIsIterationInvariantRate;
                                 if (work.flops > 0)
                                   state.counters["GFLOP/s"] = benchmark::Counter(work.flops * 1e-9, rate);
                                 if (work.bytes > 0)
                                   state.counters["GB/s"] = benchmark::Counter(work.bytes * 1e-9, rate);
                                 // Not a rate counter, which would be printed with "/s".
                                 state.counters["roofline%"] =
                                     100. * min * static_cast<double>(state.iterations()) / seconds;
                               })
      ->UseRealTime()
      ->Unit(benchmark::kMicrosecond);
}

namespace {

Bench open_bench(const std::string& name, int threads) {
  Bench bench{open_device(name, threads), {}};
  bench.roofline = measure_roofline(*bench.device);
  const Roofline& r = bench.roofline;
  benchmark::AddCustomContext(bench.device->name(), bench.device->description());
  benchmark::AddCustomContext(
      bench.device->name() + " roofline",
      fmt::format("memory {:.1f} GB/s; GEMM fp32 {:.0f}, tf32 {:.0f}, bf16 {:.0f} GFLOP/s", r.bytes_per_second * 1e-9,
                  r.flops_per_second[0] * 1e-9, r.flops_per_second[1] * 1e-9, r.flops_per_second[2] * 1e-9));
  return bench;
}

void run_selected_rows() {
  if (benchmark::RunSpecifiedBenchmarks() == 0)
    fail(ErrorCode::kUsage, "no benchmark matches --benchmark_filter; --benchmark_list_tests lists their names");
}

void run_rows(const std::string& device_name, int threads) {
  struct AtEnd {  // Releases the rows' devices before main() returns and CUDA shuts down.
    ~AtEnd() { benchmark::ClearRegisteredBenchmarks(); }
  } at_end;
  std::vector<std::string> names{device_name};
  if (device_name == "all") {
    names.clear();
    for (const DeviceInfo& device : list_devices())
      if (device.usable) names.push_back(device.name);
  }
  for (const std::string& name : names) {
    const Bench bench = open_bench(name, threads);
    add_elementwise_rows(bench);
    add_layer_rows(bench);
    add_data_rows(bench);
    add_matrix_rows(bench);  // Last, because there are many.
  }
  run_selected_rows();
}

int run(int argc, char** argv) {
  // Google Benchmark removes its --benchmark_* flags from argv. Hide --help from it, or it would print only its own.
  const auto is_help = [](std::string_view argument) { return argument == "--help" || argument == "-h"; };
  if (std::none_of(argv, argv + argc, is_help)) benchmark::Initialize(&argc, argv);
  CLI::App app{
      "Run microbenchmarks of agon's kernels.\n"
      "Google Benchmark's flags also work: --benchmark_filter=REGEX selects rows, --benchmark_out=FILE saves JSON.\n"
      "roofline% is the speed relative to the device's measured memory bandwidth and GEMM rate.\n"
      "Rows marked \"by cuBLAS\" or \"by cuDNN\" use only that library, including the conversions that it needs.\n"
      "They report an error instead of falling back if the library does not support the operation."};
  std::string device_name = "all";
  int threads = 0;
  std::vector<std::string> files;
  double percent = 5;
  app.add_option("--device", device_name, "Device: all (default), auto, cpu, cuda or cuda:K");
  app.add_option("--threads", threads, "Number of CPU threads (default: all cores)");
  app.add_option("--compare", files, "Compare OLD.json with NEW.json; exit with 1 if a row got slower")->expected(2);
  app.add_option("--percent", percent, "Threshold of --compare, in percent (default: 5)");
  IterationOptions iteration;
  CLI::App* command = app.add_subcommand("iteration", "Time complete training iterations on random data");
  command->add_option("PRESET|FILE.toml", iteration.source, "Preset or settings file")->required();
  command->add_option("--set", iteration.assignments, "Override a key (repeatable)")->allow_extra_args(false);
  command->add_option("--device", iteration.device, "Device: auto (default), cpu, cuda or cuda:K");
  command->add_option("--threads", iteration.threads, "Number of CPU threads (default: all cores)");
  command->add_option("--iterations", iteration.iterations,
                      "Number of timed iterations (default: about three seconds)");
  command->add_flag("--json", iteration.json, "Print the result as JSON on the last line of stdout");
  command->add_flag("--parts", iteration.parts, "Also time each operation in isolation");
  command->add_flag("--layers", iteration.layers, "Also time each layer, beside its roofline")->excludes("--parts");
  std::string kind = "auto";
  std::vector<int> ranks;
  CLI::App* collectives = app.add_subcommand("collectives", "Time the collectives over message sizes and ranks");
  collectives->add_option("--device", kind, "Device: auto (default), cpu or cuda; rank K uses cuda:K");
  collectives->add_option("--ranks", ranks, "Numbers of ranks (default: 2, 4, ... up to the number of GPUs)")
      ->delimiter(',')
      ->check(CLI::Range(2, 64));
  collectives->callback([&] { add_collective_rows(kind, ranks); });
  app.name("agon-bench");
  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return app.exit(error);  // --help
    fail(ErrorCode::kUsage, "{}; see agon-bench --help", error.what());
  }
  if (command->parsed())
    run_iterations(iteration);
  else if (collectives->parsed())
    run_selected_rows();
  else if (!files.empty())
    return compare(files[0], files[1], percent) > 0 ? 1 : 0;
  else
    run_rows(device_name, threads);
  return 0;
}

}  // namespace
}  // namespace agon::bench

int main(int argc, char** argv) {
  // Warnings go to stderr, because stdout is for results.
  agon::log_to_stderr("agon-bench");
  try {
    return agon::bench::run(argc, argv);
  } catch (const agon::Error& error) {
    fmt::print(stderr, "agon-bench: {}\n", error.what());
    return error.exit_code();
  } catch (const std::exception& error) {
    fmt::print(stderr, "agon-bench: {}\n", error.what());
    return static_cast<int>(agon::ErrorCode::kRun);
  }
}
