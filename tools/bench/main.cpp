// agon-bench: microbenchmarks of the device operations, collectives and training iterations.
#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdlib>
#include <regex>

#include "algorithms/core/plugins.h"
#include "engine/comm/environment.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/cpu/open.h"
#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"
#include "kernels/runtime/log.h"
#include "tools/app/repeated_options.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

/// Opens a GPU that uses only `library`, and throws for unsupported operations.
std::shared_ptr<Device> open_restricted(const std::string& name, const std::string& library) {
  constexpr const char* kVariable = "AGON_CUDA_ALGO";
  const std::string before = std::getenv(kVariable) ? std::getenv(kVariable) : "";
  setenv(kVariable, (library + "!").c_str(), 1);
  const auto device = open_device(name);
  if (before.empty())
    unsetenv(kVariable);
  else
    setenv(kVariable, before.c_str(), 1);
  return device;
}

/// Opens the device `name`, measures its roofline, and adds both to the header of Google Benchmark's report.
Bench open_bench(const std::string& name, RowOptions& options) {
  const auto device = open_device(name, options.threads);
  Bench bench{device, measure_roofline(*device), &options};
  if (bench.is_cpu()) {
    benchmark::AddCustomContext("cpu library", cpu::libraries());
  } else {
    bench.cublas = open_restricted(device->name(), "cublas");
    bench.cudnn = open_restricted(device->name(), "cudnn");
  }
  if (options.cold) {
    // The buffer that evicts the caches has at least 256 MiB, and twice the size of the largest CPU cache.
    int64_t bytes = 256 << 20;
    for (const auto& cache : benchmark::CPUInfo::Get().caches) bytes = std::max(bytes, int64_t{2} * cache.size);
    bench.eviction = std::make_shared<Buffer<float>>(device, bytes / 4);
  }
  const Roofline& r = bench.roofline;
  benchmark::AddCustomContext(bench.device->name(), bench.device->description());
  benchmark::AddCustomContext(
      bench.device->name() + " roofline",
      fmt::format("memory {:.1f} GB/s; GEMM fp32 {:.0f}, tf32 {:.0f}, bf16 {:.0f}, fp16 {:.0f} GFLOP/s",
                  r.bytes_per_second * 1e-9, r.flops_per_second[0] * 1e-9, r.flops_per_second[1] * 1e-9,
                  r.flops_per_second[2] * 1e-9, r.flops_per_second[3] * 1e-9));
  return bench;
}

/// Parses a value of `flag`: N or, if `is_pair`, also HxW. Returns height and width, which must be at least `min`.
std::pair<int64_t, int64_t> parse_axis_value(const std::string& flag, const std::string& value, bool is_pair, int min) {
  std::smatch match;
  const bool valid =
      std::regex_match(value, match, std::regex(is_pair ? R"((\d{1,9})(?:x(\d{1,9}))?)" : R"((\d{1,9}))"));
  const int64_t first = valid ? std::stoi(match[1]) : -1;
  const int64_t second = match[2].matched ? std::stoi(match[2]) : first;
  if (std::min(first, second) < min)
    fail(ErrorCode::kUsage, "expected {} from {} to 999999999 for {}, found \"{}\"",
         is_pair ? "N or HxW" : "an integer", min, flag, value);
  return {first, second};
}

/// Replaces each of `shapes` with a copy for each of the `values` of `flag`, which sets `member`.
template <class T>
void multiply_shapes(std::vector<LayerShape>& shapes, T LayerShape::*member, const std::string& flag,
                     const std::vector<std::string>& values, int min) {
  constexpr bool kPair = std::is_same_v<T, Size2d>;
  if (shapes.size() * values.size() > 10'000)
    fail(ErrorCode::kUsage, "expected at most 10000 shapes, got {} with {}; shorten the lists",
         shapes.size() * values.size(), flag);
  for (LayerShape shape : std::exchange(shapes, {}))
    for (const std::string& value : values) {
      const std::pair<int64_t, int64_t> size = parse_axis_value(flag, value, kPair, min);
      shape.*member = size.first;
      if constexpr (kPair) (shape.*member).width = size.second;
      shapes.push_back(shape);
    }
}

/// Adds the subcommand for a kind of layer. Each flag takes a list, and `shapes` receives every combination of values.
void add_layer_command(CLI::App& app, const std::string& kind, std::vector<LayerShape>& shapes) {
  CLI::App* command =
      app.add_subcommand(kind, "Check and time the three passes of this layer; flags take lists: 16,32");
  command->preparse_callback([&shapes, kind](size_t) { shapes = {{.kind = kind, .batch = 20}}; });
  const auto axis = [&]<class T>(const std::string& flag, T LayerShape::*member, int min, const std::string& help) {
    const auto sweep = [&shapes, member, flag, min](const std::vector<std::string>& values) {
      multiply_shapes(shapes, member, flag, values, min);
    };
    return command->add_option_function<std::vector<std::string>>(flag, sweep, help)->delimiter(',');
  };
  axis("--batch", &LayerShape::batch, 1, "Samples per replica (default: 20)");
  axis("--in", &LayerShape::in, 1, "Input channels or features")->required();
  axis("--out", &LayerShape::out, 1, "Output channels or features")->required();
  if (kind == "linear") return;
  axis("--size", &LayerShape::size, 1, "Size of the input: N or HxW")->required();
  axis("--kernel", &LayerShape::kernel, 1, "Size of the kernel: N or HxW")->required();
  axis("--stride", &LayerShape::stride, 1, "Stride (default: 1)");
  axis("--pad", &LayerShape::pad, 0, "Padding: N or HxW (default: 0)");
  axis("--groups", &LayerShape::groups, 1, "Groups of channels (default: 1)");
  if (kind != "conv2d") axis("--output-pad", &LayerShape::output_pad, 0, "Output padding (default: 0)");
}

/// Passes `flags` to Google Benchmark, after our defaults. Throws Error(kUsage) for one that it does not know.
void initialize(char* program, std::vector<std::string> flags, const Communicator& processes) {
  // When results are saved, repetitions run in random order, so that their spread includes drift in the machine's
  // speed. Several processes cannot do that, because they must run the benchmarks in the same order.
  const std::string interleave = "--benchmark_enable_random_interleaving=";
  const bool saves = std::ranges::any_of(flags, [](auto& flag) { return flag.starts_with("--benchmark_out="); });
  flags.insert(flags.begin(), {saves ? "--benchmark_repetitions=10" : "--benchmark_repetitions=3",
                               interleave + (saves ? "true" : "false")});
  if (processes.size() > 1) flags.push_back(interleave + "false");
  if (processes.rank() > 0) flags.push_back("--benchmark_out=");
  std::vector<char*> words{program};
  for (std::string& flag : flags) words.push_back(flag.data());
  int count = static_cast<int>(words.size());
  benchmark::Initialize(&count, words.data());
  if (count > 1) fail(ErrorCode::kUsage, "unexpected argument {}; see agon-bench --help", words[1]);
}

/// Adds a command that takes the settings of a run.
CLI::App* add_run_command(CLI::App& app, const char* name, const char* description, IterationOptions& iteration) {
  CLI::App* command = app.add_subcommand(name, description);
  command->fallthrough(false)->allow_extras(false)->footer("");
  command->add_option("PRESET|FILE.toml", iteration.source, "Preset or settings file")->required();
  command->add_option("--set", iteration.assignments, "Override a key (repeatable)")->allow_extra_args(false);
  command
      ->add_option_function<std::string>(
          "--data",
          [&iteration](const std::string& path) { iteration.assignments.push_back("data.path=" + json_text(path)); },
          "Dataset whose size and shape to use, as for agon train")
      ->type_name("PATH|NAME");
  const auto open = [](const std::vector<std::string>& files) { std::ranges::for_each(files, load_plugin); };
  command
      ->add_option_function<std::vector<std::string>>("--plugin", open,
                                                      "Load algorithms, layers or terms of your own (repeatable)")
      ->allow_extra_args(false);
  command->add_flag("--json", iteration.json, "Print the result as JSON on the last line of stdout");
  return command;
}

CLI::App* add_forecast_command(CLI::App& app, IterationOptions& iteration) {
  CLI::App* command = add_run_command(
      app, "forecast", "Count an iteration's work on a GPU, and forecast its time, without one", iteration);
  command->add_option("--gpu", iteration.gpu, "GPU model (default: A100)")
      ->transform(CLI::IsMember(gpu_names(), CLI::ignore_case));
  return command;
}

CLI::App* add_iteration_command(CLI::App& app, IterationOptions& iteration) {
  CLI::App* command = add_run_command(app, "iteration", "Time complete training iterations on random data", iteration);
  command->add_option("--device", iteration.device, "Device: auto (default), cpu, cuda or cuda:K");
  command->add_option("--threads", iteration.threads, "Number of CPU threads (default: all cores)");
  command->add_option("--iterations", iteration.iterations,
                      "Number of timed iterations (default: about three seconds)");
  command->add_flag("--parts", iteration.parts, "Also time each operation in isolation, on the CPU beside oneDNN");
  command->add_flag("--layers", iteration.layers, "Also time each layer, beside its roofline")->excludes("--parts");
  return command;
}

CLI::App* add_collectives_command(CLI::App& app, std::vector<int>& ranks, std::vector<size_t>& sizes) {
  for (size_t bytes = 4; bytes <= 16 << 20; bytes *= 4) sizes.push_back(bytes);
  CLI::App* collectives = app.add_subcommand("collectives", "Check and time collectives, under agon launch or mpirun");
  collectives->add_option("--bytes", sizes, "Sizes of a message, such as 64K,1M (default: 4, 16, ... 16M)")
      ->delimiter(',')
      ->transform(CLI::AsSizeValue(false))
      ->check(CLI::Range(4, 1 << 30));
  collectives->add_option("--ranks", ranks, "Numbers of threads to use instead of processes; rank K uses cuda:K")
      ->delimiter(',')
      ->check(CLI::Range(2, 64));
  return collectives;
}

/// Adds the rows of the commands: adam for `counts` of weights, and layers of the `shapes`.
void add_requested_rows(const Bench& bench, const std::vector<int64_t>& replicas, const std::vector<int64_t>& counts,
                        const std::vector<LayerShape>& shapes, const std::vector<std::string>& precisions) {
  for (const int64_t R : replicas) {
    for (const int64_t count : counts) {
      require_memory(*bench.device, fmt::format("adam on {} x {} weights", R, count), 16. * R * count, 24. * R * count);
      add_adam(bench, R, count);
    }
    for (const LayerShape& shape : shapes)
      for (const std::string& precision : precisions) add_layer(bench, {"", shape}, R, precision);
  }
}

/// Adds the rows that run without a command: all operations, and the layers of the presets.
void add_default_rows(const Bench& bench, const std::vector<int64_t>& replicas,
                      const std::vector<std::string>& precisions) {
  add_elementwise_rows(bench);
  add_layer_rows(bench);
  add_data_rows(bench);
  add_matrix_rows(bench, replicas, precisions);  // Last, because there are many.
}

/// Returns the names of the devices that the value `choice` of --device selects.
std::vector<std::string> selected_device_names(const std::string& choice) {
  if (choice != "all") return {choice};
  std::vector<std::string> names;
  for (const DeviceInfo& device : list_devices())
    if (device.usable) names.push_back(device.name);
  return names;
}

/// Applies expand_home() to a word of the command line, or to the value in --flag=VALUE.
std::string with_home_expanded(const std::string& word) {
  const size_t value = word.starts_with("--") ? word.find('=') + 1 : 0;
  return word.substr(0, value) + expand_home(word.substr(value));
}

/// Parses the command line, runs the selected command or else all microbenchmarks, and returns the exit code.
int run(int argc, char** argv, RowOptions& options) {
  CLI::App app{
      "Check and time agon's kernels; without a command, at the shapes of the presets.\n"
      "Google Benchmark's flags also work: --benchmark_filter=REGEX selects rows, --benchmark_out=FILE saves JSON.\n"
      "roofline% is the speed relative to the device's measured memory bandwidth and GEMM rate.\n"
      "speedup is the speed relative to oneDNN, cuBLAS, cuDNN or MPI."};
  app.fallthrough()->allow_extras()->require_subcommand(0, 1);
  app.footer(
      "The options of agon-bench --help, such as --replicas and --precision, may also follow a layer's command.");
  std::string device_name = "all";
  std::vector<std::string> compared_files;
  std::vector<std::string> precisions{"fp32"};
  std::vector<int64_t> replicas{1};
  std::vector<int64_t> adam_counts;
  app.add_option("--device", device_name, "Device: all (default), auto, cpu, cuda or cuda:K");
  app.add_option("--threads", options.threads, "Number of CPU threads (default: all cores)")
      ->check(CLI::Range(0, 4096));
  app.add_option("--replicas", replicas, "Replicas of a linear layer, a convolution or adam (default: 1)")
      ->delimiter(',')
      ->check(CLI::Range(1, 1 << 20));
  app.add_option("--precision", precisions, "Precisions of these layers (default: fp32)")
      ->delimiter(',')
      ->check(CLI::IsMember({"fp32", "tf32", "bf16", "fp16"}));
  app.add_option("--benchmark_min_time", options.seconds, "Seconds per repetition (default: 0.02)");
  app.add_flag("--cold", options.cold, "Evict the caches before each call of a kernel");
  app.add_flag("!--no-check", options.check, "Do not check the outputs");
  app.add_option("--compare", compared_files,
                 "Compare OLD.json with NEW.json; exit with 1 if a row is slower, broken or missing")
      ->expected(2);
  std::vector<LayerShape> shapes;
  for (const char* kind : {"conv2d", "conv_transpose2d", "linear"}) add_layer_command(app, kind, shapes);
  app.add_subcommand("adam", "Check and time an Adam step")
      ->add_option("--count", adam_counts, "Numbers of weights per replica")
      ->required()
      ->delimiter(',')
      ->check(CLI::Range(int64_t{1}, int64_t{1} << 50));
  IterationOptions iteration;
  const CLI::App* iteration_command = add_iteration_command(app, iteration);
  const CLI::App* forecast_command = add_forecast_command(app, iteration);
  std::vector<int> ranks;
  std::vector<size_t> sizes;
  const CLI::App* collectives = add_collectives_command(app, ranks, sizes);
  app.name("agon-bench");
  try {
    std::vector<std::string> words;
    for (int i = 1; i < argc; ++i) words.push_back(with_home_expanded(argv[i]));
    words = agon::app::with_options_repeated(words);
    std::ranges::reverse(words);  // as CLI11 takes them
    app.parse(words);
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return app.exit(error);  // --help
    fail(ErrorCode::kUsage, "{}; see agon-bench --help", error.what());
  }
  if (collectives->parsed()) options.processes = open_communicator();
  const std::vector<std::string> flags = app.remaining(true);
  initialize(argv[0], flags, *options.processes);
  if (!compared_files.empty()) {
    const int regressions = compare(/*before=*/compared_files[0], /*after=*/compared_files[1]);
    return regressions > 0 ? 1 : 0;
  }
  if (forecast_command->parsed()) {
    run_forecast(iteration);
    return 0;
  }
  if (iteration_command->parsed()) {
    run_iterations(iteration, options);
    return 0;
  }
  if (!adam_counts.empty() && precisions != std::vector<std::string>{"fp32"})
    fail(ErrorCode::kUsage, "adam always computes in fp32; leave out --precision");
  if (options.threads == 0) options.threads = available_cores();
  struct AtEnd {  // Releases the rows' devices before main() returns and CUDA shuts down.
    ~AtEnd() { benchmark::ClearRegisteredBenchmarks(); }
  } at_end;
  if (collectives->parsed()) {
    add_collective_rows(options, device_name == "all" ? "auto" : device_name, ranks, sizes);
  } else {
    const bool has_command = !app.get_subcommands().empty();
    for (const std::string& name : selected_device_names(device_name)) {
      const Bench bench = open_bench(name, options);
      add_requested_rows(bench, replicas, adam_counts, shapes, precisions);
      if (!has_command) add_default_rows(bench, replicas, precisions);
    }
  }
  const bool as_table = std::ranges::none_of(flags, [](auto& flag) { return flag.starts_with("--benchmark_format"); });
  run_rows(options, as_table);
  options.processes->final_barrier();
  return 0;
}

}  // namespace
}  // namespace agon::bench

int main(int argc, char** argv) {
  // Warnings go to stderr, because stdout is for results.
  agon::log_to_stderr("agon-bench");
  agon::bench::RowOptions options;
  try {
    const int code = agon::bench::run(argc, argv, options);
    if (options.processes->rank() == 0) agon::report_exit_code(code);
    options.processes->wait_for_root();
    return code;
  } catch (const std::exception& error) {
    const auto* const agon_error = dynamic_cast<const agon::Error*>(&error);
    const int code = agon_error ? agon_error->exit_code() : static_cast<int>(agon::ErrorCode::kRun);
    if (agon::report_exit_code(code)) fmt::print(stderr, "agon-bench: {}\n", error.what());
    if (options.processes->size() > 1) options.processes->abort(code);
    return code;
  }
}
