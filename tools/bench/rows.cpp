// Checks, times and prints rows. Google Benchmark selects and repeats them, and writes the JSON.
#include <algorithm>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <utility>

#include "kernels/available_cores.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Runs `kernel` once, and checks the operands in its `arena` against those of the same row on a CPU device, which are
/// left in `reference`.
void check_row_output(const Bench& bench, const Kernel& kernel, const Arena& arena, const RowFactory& make,
                      Precision precision, std::optional<Arena>& reference) {
  if (kernel.run_and_check)
    kernel.run_and_check();
  else
    kernel.run();
  const int threads = bench.is_cpu() ? 1 : 0;  // A CPU is compared with a single thread, and a GPU with all cores.
  reference.emplace(open_device("cpu", threads));
  make(*reference).run();
  arena.expect_equal(*reference, precision, bench.device->name());
}

/// Returns the seconds of one call of `kernel`, and adds its rates to `counters`.
double time_row_kernel(const Bench& bench, const Kernel& kernel, const Work& work, Counters& counters) {
  const double start = now();
  const double waited = seconds_waiting();
  const double seconds = bench.time(*bench.device, kernel.run);
  // For a counter that is always 0, Google Benchmark would write a NaN, which is not JSON.
  counters["waiting%"] = 100 * std::max(1e-12, seconds_waiting() - waited) / (now() - start);
  if (work.flops > 0) counters["GFLOP/s"] = 1e-9 * work.flops / seconds;
  counters["GB/s"] = 1e-9 * work.bytes / seconds;
  counters["roofline%"] = 100 * bench.roofline.seconds(work) / seconds;
  return seconds;
}

/// Prints one line for each row, with the medians of its repetitions.
class Table final : public benchmark::BenchmarkReporter {
 public:
  bool ReportContext(const Context& context) override {
    PrintBasicContext(&GetErrorStream(), context);
    return true;
  }
  void ReportRuns(const std::vector<Run>& runs) override {
    if (runs[0].run_type == Run::RT_Aggregate || runs[0].counters.empty()) return;
    std::vector<double> times;
    std::map<std::string, std::vector<double>> columns;
    for (const Run& run : runs) {
      times.push_back(run.GetAdjustedRealTime());
      for (const auto& [name, counter] : run.counters) columns[name].push_back(counter);
    }
    std::string header = fmt::format("{:>10} {:>6}", "us", "noise%");
    std::string line = fmt::format("{:10.1f} {:>6}", quantile(times),
                                   runs.size() > 1 ? fmt::format("{:.1f}", 100 * noise(times)) : "-");
    for (const auto& [name, values] : columns) {
      header += fmt::format(" {:>10}", name);
      line += fmt::format(" {:10.2f}", quantile(values));
    }
    if (header != header_) GetOutputStream() << header << "\n";  // only when the columns change
    header_ = header;
    GetOutputStream() << line << "  " << runs[0].run_name.function_name << "\n" << std::flush;
  }

 private:
  std::string header_;
};

}  // namespace

double seconds_waiting() {
  double total = 0;
  for (const auto& thread : std::filesystem::directory_iterator("/proc/self/task"))
    if (double running, waiting; std::ifstream(thread.path() / "schedstat") >> running >> waiting) total += waiting;
  return 1e-9 * total;
}

double quantile(std::vector<double> values, double q) {
  std::ranges::sort(values);
  const double at = q * static_cast<double>(values.size() - 1);
  return std::lerp(values[size_t(at)], values[size_t(std::ceil(at))], at - std::floor(at));
}

double noise(const std::vector<double>& times) {
  return (quantile(times, 0.75) - quantile(times, 0.25)) / quantile(times);
}

void require_memory(const Device& device, const std::string& what, double device_bytes, double host_bytes) {
  const auto require = [&](double needed, double size, const std::string& where) {
    if (needed > size)
      fail(ErrorCode::kUsage, "{} needs {:.4g} GB of memory, but {} has {:.4g} GB; choose smaller sizes", what,
           needed * 1e-9, where, size * 1e-9);
  };
  const bool gpu = device.properties().is_gpu();
  if (gpu) require(device_bytes, double(device.properties().memory), device.name());
  require(host_bytes + (gpu ? 0 : device_bytes), double(available_memory()), "this machine");
}

StridedPtr<float> Arena::floats(int64_t replicas, int64_t count, float low, float high) {
  std::vector<float> host(device_->holds_data() ? replicas * count : 0);
  // The top 24 of the 64 random bits give a uniform float in [0, 1).
  for (float& value : host) value = low + (high - low) * 0x1p-24f * static_cast<float>(random_() >> 40);
  floats_.emplace_back(device_, replicas * count).set(host);
  return {floats_.back().data(), count};
}

void Arena::expect_equal(const Arena& reference, Precision precision, const std::string& who) const {
  const auto compare = [&](const auto& ours, const auto& theirs) {
    for (size_t operand = 0; operand < ours.size(); ++operand) {
      const auto found = ours[operand].host();
      const auto expected = theirs[operand].host();
      double largest = 0;
      for (const double value : expected) largest = std::max(largest, std::abs(value));
      for (size_t i = 0; i < found.size(); ++i)
        if (!(std::abs(found[i] - expected[i]) <= tolerance(precision) * largest))
          fail(ErrorCode::kRun,
               "wrong output: expected {} as on agon's CPU, found {} by {}, in element {} of operand {}", expected[i],
               found[i], who, i, operand);
    }
  };
  compare(floats_, reference.floats_);
  compare(ints_, reference.ints_);
}

double Bench::time(Device& on, const std::function<void()>& run, double share) const {
  // Enqueue many operations per synchronization, as training does, wherever synchronization would dominate.
  constexpr int kQueued = 20;
  constexpr double kShort = 50e-6;
  int queued = is_cpu() || eviction ? 1 : kQueued;
  const size_t warmup = is_cpu() ? 1 : 3;  // plans, workspaces, graphs
  std::vector<double> times;
  double begin = 0;  // start of the first run after the warmup
  while (times.size() <= warmup || now() - begin < share * options->seconds) {
    if (eviction) {
      // Evict the caches by reading and writing a larger buffer.
      const StridedPtr<float> buffer{eviction->data(), 0};
      device->run(ops::Axpby{
          .replicas = 1, .count = eviction->size(), .x = buffer, .y = buffer, .a = 0.f, .b = 1.f, .intra_op = true});
      device->synchronize();
    }
    const double start = now();
    if (times.size() == warmup) begin = start;
    for (int n = 0; n < queued; ++n) run();
    on.synchronize();
    times.push_back((now() - start) / queued);
    if (times.back() < kShort && !eviction) queued = kQueued;
  }
  return quantile({times.begin() + warmup, times.end()});
}

void register_row(RowOptions& options, const std::string& name, const std::function<double(Counters&)>& measure) {
  constexpr double kMaxWaitingPercent = 20;
  const auto repetition = [&options, name, measure](benchmark::State& state) {
    if (!options.failures.contains(name)) try {
        Counters counters;
        const double seconds = measure(counters);
        while (state.KeepRunning()) state.SetIterationTime(seconds);
        // Other programs slow the library down far more than agon, so the ratio would flatter agon.
        if (counters.contains("waiting%") && counters.at("waiting%") > kMaxWaitingPercent)
          options.withheld_speedups += static_cast<int>(counters.erase("speedup"));
        state.counters = counters;
        return;
      } catch (const Error& error) {
        fmt::print(stderr, "FAILED {}: {}\n", name, error.what());
        options.failures[name] = error.what();
        if (options.processes->size() > 1) throw;  // the other ranks may be waiting for this one
      }
    state.SkipWithError(options.failures[name].c_str());
  };
  benchmark::RegisterBenchmark(name.c_str(), repetition)->Iterations(1)->UseManualTime()->Unit(benchmark::kMicrosecond);
}

void add_row(const Bench& bench, const std::string& name, Work work, const RowFactory& make,
             const LibraryTimer& library) {
  const auto needs_check = std::make_shared<bool>(bench.options->check);  // Only the first repetition checks.
  const auto measure = [bench, work, make, library, needs_check](Counters& counters) {
    Arena arena(bench.device);
    const Kernel kernel = make(arena);
    std::optional<Arena> reference;
    if (*needs_check) {
      *needs_check = false;
      check_row_output(bench, kernel, arena, make, work.precision, reference);
    }
    arena.zero_decaying();
    const double seconds = time_row_kernel(bench, kernel, work, counters);
    const double library_seconds = library ? library(reference, counters) : 0;
    if (library_seconds != 0) counters["speedup"] = library_seconds / seconds;
    return seconds;
  };
  register_row(*bench.options, name + "/" + bench.device->name(), measure);
}

void run_rows(const RowOptions& options, bool as_table) {
  Table table;
  std::ostream discard(nullptr);
  const bool silent = options.processes->rank() > 0;
  if (silent) {
    table.SetOutputStream(&discard);
    table.SetErrorStream(&discard);
  }
  if (benchmark::RunSpecifiedBenchmarks(as_table || silent ? &table : nullptr) == 0)
    fail(ErrorCode::kUsage, "no benchmark matches --benchmark_filter; --benchmark_list_tests lists their names");
  if (!silent && options.withheld_speedups > 0)
    fmt::print(stderr,
               "warning: threads waited for a core, so the times are too long, and the speedup is left out in {} of "
               "the repetitions; stop other programs, or lower --threads\n",
               options.withheld_speedups);
  if (!options.failures.empty())
    fail(ErrorCode::kRun, "{} of the rows failed; please report a wrong output as a bug", options.failures.size());
}

}  // namespace agon::bench
