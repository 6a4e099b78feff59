// Whole training iterations of a preset, as the trainer makes them, without evaluation and files; and what they should
// take: the time of a roofline, and the memory that agon plan counts.
#include <fmt/format.h>

#include <chrono>
#include <cmath>
#include <fstream>
#include <nlohmann/json.hpp>
#include <random>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/context.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "tools/agon/common/sources.h"
#include "tools/bench/bench.h"

namespace agon::bench {
namespace {

using Clock = std::chrono::steady_clock;

/// Data of the shape that the settings name: noise, since what is learnt does not matter here.
DataSource noise(const DataShape& shape) {
  const int64_t count = shape.count, size = count * shape.sample.size();
  std::mt19937 random(1);
  DatasetContents contents{.name = "noise",
                           .count = count,
                           .channels = shape.sample.channels,
                           .height = shape.sample.height,
                           .width = shape.sample.width};
  if (shape.value_bytes == 4) {
    const auto points = std::make_shared<std::vector<float>>(size);
    for (float& value : *points) value = std::uniform_real_distribution<float>(-1, 1)(random);
    contents.points = points->data(), contents.storage = points;
  } else {
    const auto images = std::make_shared<std::vector<uint8_t>>(size);
    for (uint8_t& value : *images) value = static_cast<uint8_t>(random());
    contents.images = images->data(), contents.storage = images;
  }
  for (int64_t i = 0; shape.classes > 0 && i < count; ++i)
    contents.labels.push_back(static_cast<int32_t>(i % shape.classes));
  return {.train = Dataset(std::move(contents))};
}

/// A line of /proc/self/status in bytes: "VmRSS", what is in memory, and "VmHWM", the most there has been.
int64_t memory_of_process(const std::string& name) {
  std::ifstream file("/proc/self/status");
  for (std::string line; std::getline(file, line);)
    if (line.rfind(name + ":", 0) == 0) return std::stoll(line.substr(name.size() + 1)) * 1024;
  return 0;
}

/// What an iteration does at least. Of its bytes, an optimizer's step reads and writes weights and moments: 24 a
/// parameter for Adam, and 4 more where gradients are shared and have to be read; and each pass reads the weights on
/// its way forwards, and once more backwards.
Work least_work(TrainContext& context) {
  Work min{.precision = context.gan().precision};
  for (const CostTrace::Entry& entry : context.trace().entries())
    if (const auto* work = std::get_if<agon::Work>(&entry)) {
      min.flops += work->flops * static_cast<double>(work->participants->size());
      min.bytes += work->model_bytes * static_cast<double>(work->participants->size());
    }
  return min;
}

/// What was measured of a run of iterations, and what it should be held against.
struct Iterations {
  std::string device;
  int64_t workers, batch, count;
  double seconds, seconds_queueing;  ///< of one; the host's part of it
  int64_t memory, memory_planned;    ///< bytes
  Work min;
};

DataShape some_data(const Settings& settings) {
  constexpr int64_t kMaxItems = 20000;
  DataShape shape = cli::data_shape(settings);
  shape.count = std::min(shape.count, kMaxItems);
  shape.labels.clear();
  return shape;
}

/// A few iterations for those who look at each operation; `game` is told what was played.
IterateOn few_iterations(Settings settings, const std::function<void(const GanConfig& gan)>& played = {}) {
  settings.set_text("world.transport", "host");  // NCCL would ask the device, which is a recorder, for its stream
  return [=](const std::shared_ptr<Device>& device, const std::function<void()>& after_each) {
    TrainContext context(settings, noise(some_data(settings)), communicator(), device);
    const std::unique_ptr<Algorithm> algorithm = make_algorithm(context);
    for (int i = 0; i < 2; ++i) {
      context.world().next_iteration();
      algorithm->iterate();
      after_each();
    }
    if (played) played(context.gan());
  };
}

/// Prints the longest, and returns all.
nlohmann::json print_parts(const std::vector<Part>& parts) {
  constexpr size_t kMaxPrinted = 12;
  nlohmann::json list = nlohmann::json::array();
  for (const Part& part : parts) {
    if (list.size() < kMaxPrinted) fmt::print("{:8.1f} us  {} x {}\n", part.seconds * 1e6, part.times, part.what);
    list.push_back({{"what", part.what}, {"times", part.times}, {"microseconds", std::round(part.seconds * 1e7) / 10}});
  }
  return list;
}

void print_estimate(const std::string& name, const Settings& settings, bool json) {
  int64_t workers = 0, batch = 0;
  const Estimate expected =
      estimate(few_iterations(settings, [&](const GanConfig& gan) { workers = gan.workers, batch = gan.batch; }));
  fmt::print("{}: {:.0f} us an iteration are expected on an H200 ({} workers, b = {}): {} nodes, {:.1f} MB\n", name,
             expected.seconds * 1e6, workers, batch, expected.nodes, expected.bytes * 1e-6);
  const nlohmann::json parts = print_parts(expected.parts);
  if (json)
    fmt::print("{}\n", nlohmann::json({{"preset", name},
                                       {"microseconds", expected.seconds * 1e6},
                                       {"nodes", expected.nodes},
                                       {"bytes", expected.bytes},
                                       {"workers", workers},
                                       {"batch", batch},
                                       {"parts", parts}})
                           .dump());
}

Iterations iterate(const Settings& settings, int iterations) {
  const int64_t resident = memory_of_process("VmRSS");
  const DataShape shape = some_data(settings);
  TrainContext context(settings, noise(shape));
  const std::unique_ptr<Algorithm> algorithm = make_algorithm(context);
  // Returns seconds of one iteration, and of those the host's part: queueing.
  const auto timed = [&](int64_t count) {
    const auto start = Clock::now();
    for (int64_t i = 0; i < count; ++i) {
      context.world().next_iteration();
      algorithm->iterate();
      context.device()->flush();
    }
    const auto queued = Clock::now();
    context.device()->synchronize();
    const auto per_iteration = [&](Clock::time_point end) {
      return std::chrono::duration<double>(end - start).count() / static_cast<double>(count);
    };
    return std::pair{per_iteration(Clock::now()), per_iteration(queued)};
  };
  timed(5);  // recipes, work space, graphs
  constexpr double kSeconds = 3;
  const int64_t count =
      iterations ? iterations : std::clamp<int64_t>(static_cast<int64_t>(kSeconds / timed(3).first), 3, 100000);
  const auto [seconds, queueing] = timed(count);
  const GanConfig& gan = context.gan();
  const auto of_device = static_cast<int64_t>(context.device()->memory_bytes());
  return {.device = context.device()->name(),
          .workers = gan.workers,
          .batch = gan.batch,
          .count = count,
          .seconds = seconds,
          .seconds_queueing = queueing,
          .memory = of_device ? of_device : memory_of_process("VmHWM") - resident,
          .memory_planned = memory_json(context, shape).at("total"),
          .min = least_work(context)};
}

}  // namespace

void run_iterations(const IterationRun& run) {
  const cli::SettingsSource source = cli::settings_source(run.source);
  std::vector<std::string> overrides = run.assignments;
  overrides.push_back("run.device=" + run.device);
  overrides.push_back("run.threads=" + std::to_string(run.threads));
  const Settings settings = resolve_settings(source.text, source.origin, overrides);
  if (run.estimate) return print_estimate(source.name, settings, run.json);
  const Iterations now = iterate(settings, run.iterations);
  // Afterwards, on a device opened anew, so that its memory is not the run's.
  const Roofline roofline = measure_roofline(*open_device(run.device, run.threads));
  const double min = roofline.seconds_launched(now.min);
  const double flops_per_second = roofline.flops_per_second[static_cast<int>(now.min.precision)];
  constexpr double kMebibyte = 1 << 20;
  fmt::print(
      "{} on {}: {:.1f} us an iteration, {:.0f} iterations/s ({} workers, b = {}; {} iterations; queueing {:.1f} us)\n",
      source.name, now.device, now.seconds * 1e6, 1 / now.seconds, now.workers, now.batch, now.count,
      now.seconds_queueing * 1e6);
  fmt::print(
      "{:.1f} times the roofline, {:.1f} us: the larger of {:.1f} MB (steps, and the weights once for each pass and "
      "direction) at {:.1f} GB/s + {:.1f} us to launch, and {:.2f} GFLOP at {:.0f} GFLOP/s; {:.1f} MiB of memory, "
      "{:.1f} planned\n",
      now.seconds / min, min * 1e6, now.min.bytes * 1e-6, roofline.bytes_per_second * 1e-9,
      roofline.launch_seconds * 1e6, now.min.flops * 1e-9, flops_per_second * 1e-9,
      static_cast<double>(now.memory) / kMebibyte, static_cast<double>(now.memory_planned) / kMebibyte);
  nlohmann::json parts;
  if (run.parts) parts = print_parts(time_parts(open_device(run.device, run.threads), few_iterations(settings)));
  if (run.json)
    fmt::print("{}\n", nlohmann::json({{"preset", source.name},
                                       {"device", now.device},
                                       {"parts", parts},
                                       {"microseconds", now.seconds * 1e6},
                                       {"microseconds_queueing", now.seconds_queueing * 1e6},
                                       {"iterations_per_second", 1 / now.seconds},
                                       {"workers", now.workers},
                                       {"batch", now.batch},
                                       {"iterations", now.count},
                                       {"roofline",
                                        {{"microseconds", min * 1e6},
                                         {"times", now.seconds / min},
                                         {"bytes", now.min.bytes},
                                         {"flops", now.min.flops},
                                         {"bytes_per_second", roofline.bytes_per_second},
                                         {"flops_per_second", flops_per_second},
                                         {"microseconds_launch", roofline.launch_seconds * 1e6}}},
                                       {"memory", {{"bytes", now.memory}, {"planned", now.memory_planned}}}})
                           .dump());
}

}  // namespace agon::bench
