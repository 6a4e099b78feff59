// Autotuning: times the algorithms for a shape and caches the fastest.
#include "kernels/cuda/runtime/autotuner.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <limits>

#include "kernels/cuda/runtime/context.h"
#include "kernels/cuda/runtime/event.h"
#include "kernels/cuda/runtime/graph.h"
#include "kernels/device.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/log.h"

namespace fs = std::filesystem;

namespace agon::cuda {
namespace {

float milliseconds_between(const Event& start, const Event& end) {
  float milliseconds = 0;
  check(cudaEventElapsedTime(&milliseconds, start, end), "autotuning");
  return milliseconds;
}

/// Returns the milliseconds per run. Short runs are timed inside a graph, as in training, to exclude launch overhead.
float time_of(const Algo& algo, Context& context) {
  constexpr int kRuns = 8, kLaunches = 2;
  constexpr float kLongMilliseconds = 5;
  algo.run();  // warm-up: creates plans and workspace
  const Event start, end;
  check(cudaEventRecord(start, context.stream()), "autotuning");
  algo.run();
  check(cudaEventRecord(end, context.stream()), "autotuning");
  check(cudaEventSynchronize(end), "autotuning");
  const float once = milliseconds_between(start, end);
  const Graph graph(context, [&] {  // throws if the algo cannot be captured
    for (int i = 0; i < (once > kLongMilliseconds ? 1 : kRuns); ++i) algo.run();
  });
  if (once > kLongMilliseconds) return once;
  std::array<Event, kLaunches + 1> events;
  graph.launch();  // keeps the GPU busy while the timed launches are queued
  for (const Event& event : events) {
    check(cudaEventRecord(event, context.stream()), "autotuning");
    if (&event != &events.back()) graph.launch();
  }
  check(cudaEventSynchronize(events.back()), "autotuning");
  float best = std::numeric_limits<float>::infinity();
  for (int i = 0; i < kLaunches; ++i) best = std::min(best, milliseconds_between(events[i], events[i + 1]));
  return best / kRuns;
}

/// Describes a product: the floats per replica of its larger input and of its output, and the terms of each sum.
struct Extent {
  int64_t input, output, terms;
};

/// Makes `op` compute c from a and b, without an epilogue.
Extent rebind(ops::Gemm& op, StridedPtr<float> a, StridedPtr<float> b, StridedPtr<float> c) {
  op = {op.replicas, op.m, op.n, op.k, op.transpose_a, op.transpose_b, a, b, c, /*accumulate=*/false, op.precision};
  return {std::max(op.m, op.n) * op.k, op.m * op.n, op.k};
}

Extent rebind(ops::Convolution& op, StridedPtr<float> a, StridedPtr<float> b, StridedPtr<float> c) {
  using enum ops::Convolution::Direction;
  const int64_t taps = op.kernel.area() * op.in_channels / op.groups,
                outputs = op.batch * op.out_height * op.out_width * op.out_channels;
  std::array operands{std::pair{&op.x, op.batch * op.height * op.width * op.in_channels},
                      std::pair{&op.w, taps * op.out_channels}, std::pair{&op.y, outputs}};
  std::swap(operands[2], operands[op.direction == kInputGrad ? 0 : op.direction == kWeightGrad ? 1 : 2]);
  std::tie(*operands[0].first, *operands[1].first, *operands[2].first) = std::tuple(a, b, c);
  op.epilogue = {};
  return {std::max(operands[0].second, operands[1].second), operands[2].second, outputs * taps / operands[2].second};
}

/// Returns `count` floats of a device or, if they are many, 64 windows from the first to the last.
std::vector<float> read_windows(const float* from, int64_t count,
                                const std::function<void(void*, const void*, size_t)>& download) {
  const int64_t windows = count > 1 << 20 ? 64 : 1, size = windows == 1 ? count : 1 << 14;
  std::vector<float> values(windows * size);
  for (int64_t i = 0; i < windows; ++i)
    download(&values[i * size], from + i * (count - size) / 63, size * sizeof(float));
  return values;
}

/// Returns the algorithms that compute `op` wrongly. The inputs are noise, because the real ones may be zero, or
/// cancel. If the results differ, the CPU decides.
template <class Op>
std::set<std::string> find_wrong(Op op, std::vector<Algo> (*algos_of)(Context&, const Op&), Context& context) {
  constexpr int64_t kShift = 64;  // between the inputs of replicas, which overlap to save memory
  const Extent extent = rebind(op, {}, {}, {});
  const int64_t inputs = (extent.input / kShift + 2 * op.replicas + 1) * kShift, stride = (extent.output + 3) / 4 * 4,
                outputs = op.replicas * stride;
  const auto bind = [&](float* memory) {
    rebind(op, {memory, kShift}, {memory + op.replicas * kShift, kShift}, {memory + inputs, stride});
    return ops::RandomFill{1, inputs + outputs, {memory, 0}, 1, {.seed = 1}};
  };
  void* memory = nullptr;  // not from the allocator, which would keep a block of every size
  if (cudaMalloc(&memory, (inputs + outputs) * sizeof(float)) != cudaSuccess) {
    (void)cudaGetLastError();
    log_warning("the autotuner lacks the memory to compare the results for an output of {} elements", outputs);
    return {};
  }
  const std::shared_ptr<float> operands(static_cast<float*>(memory), cudaFree);
  const ops::RandomFill noise = bind(operands.get());
  std::map<std::string, std::vector<float>> results;
  for (const Algo& algo : algos_of(context, op)) try {
      launch(context, noise);
      algo.run();
      results[algo.name] =
          read_windows(operands.get() + inputs, outputs, [&](void* to, const void* from, size_t bytes) {
            check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToHost, context.stream()), "autotuning");
            check(cudaStreamSynchronize(context.stream()), "autotuning");
          });
    } catch (const Error&) {  // The timing reports it.
      check(cudaStreamSynchronize(context.stream()), "autotuning");
    }
  const double tolerance = (op.precision == Precision::kFp32 ? 4e-3 : 4e-2) * std::sqrt(extent.terms + 1.0);
  const auto differing = [&](const std::vector<float>& expected) {
    std::set<std::string> names;
    for (const auto& [name, found] : results)
      if (!std::ranges::equal(found, expected, [&](float a, float b) { return std::abs(a - b) <= tolerance; }))
        names.insert(name);
    return names;
  };
  if (results.empty() || (results.size() > 1 && differing(results.begin()->second).empty())) return {};
  const std::shared_ptr<Device> cpu = open_device("cpu");
  const Buffer<float> on_cpu(cpu, inputs + outputs);
  cpu->run(bind(on_cpu.data()));
  cpu->synchronize();
  cpu->run(op);
  return differing(read_windows(on_cpu.data() + inputs, outputs, std::bind_front(&Device::download, cpu)));
}

std::string names_of(const std::vector<Algo>& algos) {
  std::string names;
  for (const Algo& algo : algos) names += (names.empty() ? "" : ", ") + algo.name;
  return names;
}

}  // namespace

void check_algo_variable() {
  const std::string value = env_var("AGON_CUDA_ALGO"), name = value.substr(0, value.size() - value.ends_with('!'));
  constexpr std::array kNames{"tiles", "cublas", "implicit", "im2col", "cudnn", "cudnn-grouped"};
  if (!value.empty() && std::find(kNames.begin(), kNames.end(), name) == kNames.end())
    fail(ErrorCode::kUsage, "AGON_CUDA_ALGO is \"{}\", expected one of {}; unset it to use autotuning", value,
         fmt::join(kNames, ", "));
}

Autotuner::Autotuner(const std::string& device) : preferred_(env_var("AGON_CUDA_ALGO")) {
  const fs::path folder = cache_folder();
  if (!preferred_.empty() || folder.empty()) return;
  std::string file = "autotune " + device;
  std::replace_if(
      file.begin(), file.end(), [](char c) { return c == '/' || c == ' '; }, '-');
  path_ = (folder / file).string();
  read();
}

void Autotuner::read() {
  std::ifstream lines(path_);
  for (std::string line; std::getline(lines, line);)
    if (const size_t tab = line.find('\t'); tab != std::string::npos)
      known_.emplace(line.substr(0, tab), line.substr(tab + 1, line.find('\t', tab + 1) - tab - 1));  // the first wins
}

void Autotuner::autotune(const std::string& shape, const std::vector<Algo>& algos, Context& context) {
  constexpr float kDefaultAdvantage = 0.9f;
  const Algo* best = &algos.front();
  float shortest = std::numeric_limits<float>::infinity();
  std::vector<std::string> results;
  for (const Algo& algo : algos) {
    try {
      const float time = time_of(algo, context);
      results.push_back(fmt::format("{} {:.1f} us", algo.name, 1000 * time));
      if (time < shortest) {
        best = &algo;
        shortest = &algo == &algos.front() ? time * kDefaultAdvantage : time;
      }
    } catch (const Error& error) {
      check(cudaStreamSynchronize(context.stream()), "autotuning");  // throws again if the GPU was lost
      results.push_back(fmt::format("{} FAILED: {}", algo.name, error.what()));
      if (failed_.insert(algo.name).second)
        log_warning("the autotuner skips {} for {}, and wherever else it fails: {}", algo.name, shape, error.what());
    }
  }
  if (!path_.empty()) {
    std::error_code error;
    fs::create_directories(fs::path(path_).parent_path(), error);
    // If this fails, the next run times again.
    std::ofstream(path_, std::ios::app) << fmt::format("{}\t{}\t{}\n", shape, best->name, fmt::join(results, ", "));
    read();  // another process may have written first, and later runs will use its choice
  }
  known_.emplace(shape, best->name);
}

template <class Op>
void Autotuner::run(const std::string& shape, const Op& op, std::vector<Algo> (*algos_of)(Context&, const Op&),
                    Context& context) {
  std::vector<Algo> algos = algos_of(context, op);
  const auto named = [&](const std::string& name) {
    return std::find_if(algos.begin(), algos.end(), [&](const Algo& algo) { return algo.name == name; });
  };
  const bool only = preferred_.ends_with('!');
  if (const auto algo = named(preferred_.substr(0, preferred_.size() - only)); algo != algos.end()) return algo->run();
  if (only)
    fail(ErrorCode::kUsage, "AGON_CUDA_ALGO is \"{}\", but that algorithm cannot compute \"{}\"; available: {}",
         preferred_, shape, names_of(algos));
  if (algos.size() == 1 || !preferred_.empty()) return algos.front().run();
  if (!context.capturing && !wrong_.contains(shape) && is_self_check_enabled())
    for (const std::string& name : wrong_[shape] = find_wrong(op, algos_of, context))
      log_warning(
          "warning: the autotuner drops {} for {}, because its result differs from the CPU's; please report this with "
          "the output of `agon info`",
          name, shape);
  if (const auto wrong = wrong_.find(shape); wrong != wrong_.end())
    std::erase_if(algos, [&](const Algo& algo) { return wrong->second.contains(algo.name); });
  if (algos.empty())
    fail(ErrorCode::kRun,
         "self-check failed: every algorithm for {} differs from the CPU; try another GPU or driver, or --device cpu",
         shape);
  bool may_autotune = !context.capturing;
  if constexpr (requires { op.accumulate; }) may_autotune &= !op.accumulate;  // Timing would accumulate repeatedly.
  const std::string choice = shape + " by " + names_of(algos);  // the candidates are part of the cache key
  if (may_autotune && !known_.contains(choice)) autotune(choice, algos, context);
  const auto known = known_.find(choice);
  const auto algo = known == known_.end() ? algos.begin() : named(known->second);
  (algo == algos.end() ? algos.begin() : algo)->run();
}
template void Autotuner::run(const std::string&, const ops::Gemm&, std::vector<Algo> (*)(Context&, const ops::Gemm&),
                             Context&);
template void Autotuner::run(const std::string&, const ops::Convolution&,
                             std::vector<Algo> (*)(Context&, const ops::Convolution&), Context&);

}  // namespace agon::cuda
