// agon-bench iteration: times training iterations without evaluation or file I/O, and compares the time with the
// roofline and the memory with `agon plan`.
#include <fmt/format.h>

#include <chrono>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>
#include <random>

#include "algorithms/core/context.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/runtime/log.h"
#include "tools/app/sources.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

using Clock = std::chrono::steady_clock;

/// Returns uniform noise of the given shape. The values do not affect the timing.
DataSource random_dataset(const DataShape& shape) {
  const int64_t count = shape.count;
  const int64_t size = count * shape.sample.size();
  std::mt19937 random(1);
  DatasetContents contents{.name = "noise",
                           .count = count,
                           .channels = shape.sample.channels,
                           .height = shape.sample.height,
                           .width = shape.sample.width};
  if (shape.is_float) {
    const auto points = std::make_shared<std::vector<float>>(size);
    for (float& value : *points) value = std::uniform_real_distribution<float>(-1, 1)(random);
    contents.floats = points->data();
    contents.storage = points;
  } else {
    const auto images = std::make_shared<std::vector<uint8_t>>(size);
    for (uint8_t& value : *images) value = static_cast<uint8_t>(random());
    contents.images = images->data();
    contents.storage = images;
  }
  for (int64_t i = 0; shape.classes > 0 && i < count; ++i)
    contents.labels.push_back(static_cast<int32_t>(i % shape.classes));
  return {.train = Dataset(std::move(contents))};
}

/// Returns a field of /proc/self/status in bytes: "VmRSS" (resident set size) or "VmHWM" (its peak).
int64_t memory_of_process(const std::string& name) {
  std::ifstream file("/proc/self/status");
  for (std::string line; std::getline(file, line);)
    if (line.rfind(name + ":", 0) == 0) return std::stoll(line.substr(name.size() + 1)) * 1024;
  return 0;
}

/// Returns the FLOPs and minimum memory traffic of one iteration. Per parameter, an Adam step moves 24 bytes (28 if
/// the gradients pass through memory), and each forward or backward pass reads 4.
Work minimum_work(TrainContext& context) {
  Work min{.precision = context.workload().precision};
  for (const CostTrace::Entry& entry : context.trace().entries())
    if (const auto* work = std::get_if<ComputeEvent>(&entry)) {
      min.flops += work->flops * static_cast<double>(work->participants->size());
      min.bytes += work->model_bytes * static_cast<double>(work->participants->size());
    }
  return min;
}

/// Holds the measurements of the timed iterations, and their reference values.
struct IterationTiming {
  std::string device;
  int64_t workers;
  int64_t batch;
  int64_t count;                    ///< Timed iterations.
  double seconds;                   ///< Wall-clock time per iteration.
  double seconds_queueing;          ///< The host's time to enqueue one iteration.
  int64_t memory;                   ///< Measured, in bytes.
  int64_t memory_planned;           ///< Predicted by `agon plan`, in bytes.
  Work min;                         ///< Minimum work of one iteration.
  std::vector<double> repetitions;  ///< Seconds per iteration in consecutive parts of the run.
  double waiting;                   ///< seconds_waiting() per second.
};

DataShape capped_data_shape(const Settings& settings) {
  constexpr int64_t kMaxItems = 20000;
  DataShape shape = app::data_shape(settings);
  shape.count = std::min(shape.count, kMaxItems);
  shape.labels.clear();
  return shape;
}

/// Returns data of `shape` to time a run on: noise, unless its program may read masks, conditions or attributes.
DataSource timing_data(const Settings& settings, const DataShape& shape) {
  const bool has_columns = shape.conditions || shape.annotations != AnnotationInfo();
  return has_columns ? app::open_data(settings) : random_dataset(shape);
}

/// Returns a runner of five iterations: one for setup, and four that cover one period of a lazy gradient penalty.
IterationRunner few_iterations(Settings settings) {
  settings.set_text("world.transport", "host");  // NCCL needs a CUDA stream, which Recorder lacks.
  return [=](const std::shared_ptr<Device>& device, const std::function<void()>& after_each) {
    TrainContext context(settings, timing_data(settings, capped_data_shape(settings)), local_communicator(), device);
    const std::unique_ptr<Program> algorithm = make_algorithm(context);
    for (int i = 0; i < 5; ++i) {
      context.world().next_iteration();
      algorithm->iterate();
      after_each();
    }
  };
}

/// Prints the first `printed` timings, and the total speedup of the matrix products and convolutions over oneDNN.
/// Returns all timings as JSON.
nlohmann::json print_op_timings(const std::vector<OpTiming>& parts, size_t printed) {
  nlohmann::json list = nlohmann::json::array();
  const auto microseconds = [](double seconds) { return std::round(seconds * 1e7) / 10; };
  fmt::print("{:>10} {:>10} {:>10}\n", "us", "roofline", "operations");
  ProductTiming total;
  for (const auto& [what, times, seconds, roofline, flops, products] : parts) {
    if (list.size() < printed) fmt::print("{:10.1f} {:10.1f} {:10g}  {}\n", seconds * 1e6, roofline * 1e6, times, what);
    list.push_back({{"what", what},
                    {"times", times},
                    {"microseconds", microseconds(seconds)},
                    {"microseconds_roofline", microseconds(roofline)},
                    {"flops", flops}});
    if (products.agon == 0) continue;
    list.back()["product_microseconds"] = {{"agon", products.agon * 1e6},
                                           {"onednn", products.dnnl * 1e6},
                                           {"onednn_with_reorder", products.dnnl_with_reorder * 1e6}};
    total.agon += products.agon;
    total.dnnl += products.dnnl;
    total.dnnl_with_reorder += products.dnnl_with_reorder;
  }
  if (total.agon > 0)
    fmt::print("all products alone: {:.1f} us; speedup over oneDNN {:.2f}, or {:.2f} with its reorder of weights\n",
               total.agon * 1e6, total.dnnl / total.agon, total.dnnl_with_reorder / total.agon);
  return list;
}

/// Holds the mean time of one iteration.
struct IterationSeconds {
  double wall;      ///< until the device has finished
  double queueing;  ///< the host's time to enqueue it
};

IterationSeconds time_iterations(TrainContext& context, Program& algorithm, int64_t count) {
  const auto start = Clock::now();
  for (int64_t i = 0; i < count; ++i) {
    context.world().next_iteration();
    algorithm.run_iteration();
    context.device()->flush();
  }
  const auto queued = Clock::now();
  context.device()->synchronize();
  const auto per_iteration = [&](Clock::time_point end) {
    return std::chrono::duration<double>(end - start).count() / static_cast<double>(count);
  };
  return {.wall = per_iteration(Clock::now()), .queueing = per_iteration(queued)};
}

constexpr int64_t kMaxDefaultIterations = 100000;

/// Estimates how many iterations take three seconds, by timing a few.
int64_t default_iteration_count(TrainContext& context, Program& algorithm) {
  constexpr double kSeconds = 3;
  const double seconds_each = time_iterations(context, algorithm, /*count=*/3).wall;
  return std::clamp<int64_t>(static_cast<int64_t>(kSeconds / seconds_each), 5, kMaxDefaultIterations);
}

/// Raises run.iterations, if necessary, so that no learning rate schedule ends before `timed` iterations are measured.
void lengthen_run(Settings& settings, int64_t timed) {
  constexpr int64_t kMaxUntimed = 16;  // for warming up, and for default_iteration_count()
  const int64_t needed = kMaxUntimed + (timed > 0 ? timed : kMaxDefaultIterations);
  if (config_of(settings).run.iterations.value < needed) settings.set(fmt::format("run.iterations={}", needed));
}

/// Warms up and then times `iterations` training iterations on random data; 0 runs for about three seconds.
IterationTiming measure_training(Settings settings, int iterations) {
  const int64_t resident = memory_of_process("VmRSS");
  const DataShape shape = capped_data_shape(settings);
  TrainContext context(settings, timing_data(settings, shape));
  const std::unique_ptr<Program> algorithm = make_algorithm(context);
  const int warmup = context.device()->properties().is_gpu() ? 8 : 5;  // for plans, workspaces and graphs
  time_iterations(context, *algorithm, warmup);
  const int64_t count = iterations ? iterations : default_iteration_count(context, *algorithm);
  const double waited = seconds_waiting();
  double seconds = 0;
  double queueing = 0;
  std::vector<double> repetitions;
  // Time the run in up to ten parts of almost equal length, whose spread shows the noise.
  const int64_t parts = std::min<int64_t>(count, 10);
  for (int64_t i = 0; i < parts; ++i) {
    const int64_t length = (count + i) / parts;
    const auto [wall, host] = time_iterations(context, *algorithm, length);
    repetitions.push_back(wall);
    seconds += wall * double(length) / double(count);
    queueing += host * double(length) / double(count);
  }
  const double waiting = std::max(0., seconds_waiting() - waited) / (seconds * double(count));
  const Workload& workload = context.workload();
  const auto device_bytes = static_cast<int64_t>(context.device()->memory_bytes());
  // A device that does not count its memory is charged with the growth of the process.
  const int64_t memory = device_bytes ? device_bytes : memory_of_process("VmHWM") - resident;
  settings.set("run.evaluate_every=0");
  const nlohmann::json planned = plan_memory(settings, shape, context.device()->properties());
  return {.device = context.device()->name(),
          .workers = workload.workers,
          .batch = workload.batch,
          .count = count,
          .seconds = seconds,
          .seconds_queueing = queueing,
          .memory = memory,
          .memory_planned = planned["total"].get<int64_t>() - planned.value("evaluation", int64_t{0}) -
                            planned.value("cudnn", int64_t{0}),
          .min = minimum_work(context),
          .repetitions = repetitions,
          .waiting = waiting};
}

/// Prints the time per iteration of the settings called `name` beside the roofline, and the memory beside the plan.
void print_iteration_timing(const std::string& name, const IterationTiming& measured, const Roofline& roofline) {
  const double min_seconds = roofline.seconds_launched(measured.min);
  const double flops_per_second = roofline.flops_per_second[static_cast<int>(measured.min.precision)];
  constexpr double kMebibyte = 1 << 20;
  fmt::print(
      "{} on {}: {:.1f} us/iteration, {:.0f} it/s ({} workers, batch size {}, {} iterations; host time {:.1f} us)\n",
      name, measured.device, measured.seconds * 1e6, 1 / measured.seconds, measured.workers, measured.batch,
      measured.count, measured.seconds_queueing * 1e6);
  fmt::print(
      "{:.1f}x the roofline of {:.1f} us = max({:.1f} MB at {:.1f} GB/s + {:.1f} us launch, {:.2f} GFLOP at {:.0f} "
      "GFLOP/s); memory {:.1f} MiB, planned {:.1f} MiB\n",
      measured.seconds / min_seconds, min_seconds * 1e6, measured.min.bytes * 1e-6, roofline.bytes_per_second * 1e-9,
      roofline.launch_seconds * 1e6, measured.min.flops * 1e-9, flops_per_second * 1e-9,
      static_cast<double>(measured.memory) / kMebibyte, static_cast<double>(measured.memory_planned) / kMebibyte);
}

/// Returns the output of --json. Its list "benchmarks" is in the format of Google Benchmark, which --compare reads.
nlohmann::json iteration_timing_json(const std::string& name, const IterationTiming& measured, const Roofline& roofline,
                                     const nlohmann::json& parts) {
  const double min_seconds = roofline.seconds_launched(measured.min);
  const double flops_per_second = roofline.flops_per_second[static_cast<int>(measured.min.precision)];
  const std::string row_name =
      fmt::format("iteration/{}/N{} b{}/{}", name, measured.workers, measured.batch, measured.device);
  nlohmann::json rows;
  for (const double seconds : measured.repetitions)
    rows.push_back({{"run_name", row_name}, {"real_time", seconds * 1e6}, {"waiting%", 100 * measured.waiting}});
  return nlohmann::json({{"preset", name},
                         {"device", measured.device},
                         {"parts", parts},
                         {"benchmarks", rows},
                         {"microseconds", measured.seconds * 1e6},
                         {"microseconds_queueing", measured.seconds_queueing * 1e6},
                         {"iterations_per_second", 1 / measured.seconds},
                         {"workers", measured.workers},
                         {"batch", measured.batch},
                         {"iterations", measured.count},
                         {"roofline",
                          {{"microseconds", min_seconds * 1e6},
                           {"times", measured.seconds / min_seconds},
                           {"bytes", measured.min.bytes},
                           {"flops", measured.min.flops},
                           {"bytes_per_second", roofline.bytes_per_second},
                           {"flops_per_second", flops_per_second},
                           {"microseconds_launch", roofline.launch_seconds * 1e6}}},
                         {"memory", {{"bytes", measured.memory}, {"planned", measured.memory_planned}}}});
}

}  // namespace

void start_feature_discriminators(Settings& settings) {
  const double start = config_of(settings).discriminator.backbone_start;
  if (start == 0 || start == 1) return;
  log_info("timing the iterations after discriminator.backbone_start; set it to 1 to time those before");
  settings.set("discriminator.backbone_start=0");
}

// NOLINTNEXTLINE(performance-unnecessary-value-param): the copy gets the number of threads
void run_iterations(const IterationOptions& run, RowOptions options) {
  const app::SettingsSource source = app::settings_source(run.source);
  std::vector<std::string> overrides = run.assignments;
  overrides.push_back("run.device=" + run.device);
  overrides.push_back("run.threads=" + std::to_string(run.threads));
  Settings settings = app::settings_of_source(source, overrides);
  if (needs_auto_config(settings)) settings = auto_config(settings, app::data_shape(settings));
  lengthen_run(settings, run.iterations);
  start_feature_discriminators(settings);
  const IterationTiming measured = measure_training(settings, run.iterations);
  // Measure the roofline afterward on a new device, so that its buffers do not count toward the run's memory.
  const Roofline roofline = measure_roofline(*open_device(run.device, run.threads));
  print_iteration_timing(source.name, measured, roofline);
  nlohmann::json parts;
  if (run.parts || run.layers) {
    options.threads = run.threads > 0 ? run.threads : available_cores();
    const Bench bench{open_device(run.device, options.threads), roofline, &options};
    const size_t printed = run.layers ? SIZE_MAX : 12;  // all layers, or the slowest operations
    parts = print_op_timings(time_operations(bench, few_iterations(settings), /*by_layer=*/run.layers), printed);
  }
  if (run.json) fmt::print("{}\n", json_text(iteration_timing_json(source.name, measured, roofline, parts)));
}

}  // namespace agon::bench
