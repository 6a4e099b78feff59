// Autotuning: times the algorithms for a shape and caches the fastest.
#include "kernels/cuda/runtime/autotuner.h"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <fstream>
#include <limits>

#include "kernels/cuda/runtime/algo_check.h"
#include "kernels/cuda/runtime/event.h"
#include "kernels/cuda/runtime/graph.h"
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
  const float eager_milliseconds = milliseconds_between(start, end);
  const Graph graph(context, [&] {  // throws if the algo cannot be captured
    for (int i = 0; i < (eager_milliseconds > kLongMilliseconds ? 1 : kRuns); ++i) algo.run();
  });
  if (eager_milliseconds > kLongMilliseconds) return eager_milliseconds;
  // Time kLaunches replays of the graph, each between two events, and take the fastest.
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

std::string names_of(const std::vector<Algo>& algos) {
  std::string names;
  for (const Algo& algo : algos) names += (names.empty() ? "" : ", ") + algo.name;
  return names;
}

/// Returns the key of a choice among `algos`.
std::string cache_key(const std::string& shape, const std::vector<Algo>& algos) {
  return shape + " by " + names_of(algos);
}

std::string reasons_text(const std::map<std::string, std::string>& reasons) {
  std::string text;
  for (const auto& [name, reason] : reasons) text += fmt::format("{}{}: {}", text.empty() ? "" : "; ", name, reason);
  return text;
}

}  // namespace

void check_algo_variable() {
  const std::string value = env_var("AGON_CUDA_ALGO");
  const std::string name = value.ends_with('!') ? value.substr(0, value.size() - 1) : value;
  constexpr std::array kNames{"tiles", "cublas", "implicit", "im2col", "cudnn", "cudnn-2", "cudnn-3", "cudnn-grouped"};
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

void Autotuner::autotune(const std::string& shape, std::vector<Algo>& algos, Context& context) {
  constexpr float kDefaultAdvantage = 0.9f;  // Another algorithm must be 10% faster to replace the first, the default.
  std::vector<Algo> timed;
  std::vector<std::string> times;
  std::map<std::string, std::string> failures;
  std::string best;
  float shortest = std::numeric_limits<float>::infinity();
  for (const Algo& algo : algos) try {
      const float time = time_of(algo, context);
      times.push_back(fmt::format("{} {:.1f} us", algo.name, 1000 * time));
      if (time < shortest) {
        best = algo.name;
        shortest = timed.empty() ? time * kDefaultAdvantage : time;
      }
      timed.push_back(algo);
    } catch (const Error& error) {
      check(cudaStreamSynchronize(context.stream()), "autotuning");  // throws again if the GPU was lost
      failures[algo.name] = error.what();
      warn_of_failure(algo.name, shape, error.what());
    }
  // A failure may pass, so the file gets only a choice among those that were timed, which a later run without the
  // failure does not look up.
  if (timed.empty()) {
    known_.emplace(cache_key(shape, algos), algos.front().name);
    return;
  }
  algos = std::move(timed);
  rejected_[shape].merge(failures);
  const std::string key = cache_key(shape, algos);
  if (!path_.empty() && !known_.contains(key)) {
    std::error_code error;
    fs::create_directories(fs::path(path_).parent_path(), error);
    // If this fails, the next run times again.
    std::ofstream(path_, std::ios::app) << fmt::format("{}\t{}\t{}\n", key, best, fmt::join(times, ", "));
    read();  // another process may have written first, and later runs will use its choice
  }
  known_.emplace(key, best);
}

void Autotuner::reject(const std::string& shape, const RejectedAlgos& rejected) {
  std::map<std::string, std::string>& reasons = rejected_[shape];
  for (const std::string& name : rejected.wrong) {
    reasons[name] = "its result is wrong";
    log_warning(
        "warning: the autotuner drops {} for {}, because its result is wrong; please report this with the "
        "output of `agon info`",
        name, shape);
  }
  for (const auto& [name, error] : rejected.unchecked) {
    reasons[name] = error;
    warn_of_failure(name, shape, error);
  }
}

void Autotuner::warn_of_failure(const std::string& name, const std::string& shape, const std::string& error) {
  if (failed_.insert(name).second)
    log_warning("the autotuner skips {} for {}, and wherever else it fails: {}", name, shape, error);
}

template <class Op>
void Autotuner::run(const std::string& shape, const Op& op, std::vector<Algo> (*algos_of)(Context&, const Op&),
                    Context& context) {
  std::vector<Algo> algos = algos_of(context, op);
  const auto named = [&](const std::string& name) {
    return std::find_if(algos.begin(), algos.end(), [&](const Algo& algo) { return algo.name == name; });
  };
  // AGON_CUDA_ALGO overrides the autotuning. A trailing "!" forbids falling back to another algorithm.
  const bool is_required = preferred_.ends_with('!');
  const std::string preferred_name = preferred_.substr(0, preferred_.size() - (is_required ? 1 : 0));
  if (const auto algo = named(preferred_name); algo != algos.end()) return algo->run();
  if (is_required)
    fail(ErrorCode::kUsage, "AGON_CUDA_ALGO is \"{}\", but that algorithm cannot compute \"{}\"; available: {}",
         preferred_, shape, names_of(algos));
  if (algos.size() == 1 || !preferred_.empty()) return algos.front().run();

  // Check the results once per shape, and keep only the algorithms that have passed.
  if (!context.capturing && !rejected_.contains(shape) && is_self_check_enabled())
    reject(shape, check_algos(op, algos_of, context));
  if (const auto rejected = rejected_.find(shape); rejected != rejected_.end())
    std::erase_if(algos, [&](const Algo& algo) { return rejected->second.contains(algo.name); });
  if (algos.empty())
    fail(ErrorCode::kRun,
         "self-check failed: every algorithm for {} fails or gives a wrong result ({}); try another GPU or driver, or "
         "the device \"cpu\"",
         shape, reasons_text(rejected_.at(shape)));

  // Run the fastest algorithm, after timing them if the shape is new. Without a timing, run the default.
  bool may_autotune = !context.capturing;
  if constexpr (requires { op.accumulate; }) may_autotune &= !op.accumulate;  // Timing would accumulate repeatedly.
  if (may_autotune && !known_.contains(cache_key(shape, algos))) autotune(shape, algos, context);
  const auto known = known_.find(cache_key(shape, algos));
  const auto algo = known == known_.end() ? algos.begin() : named(known->second);
  (algo == algos.end() ? algos.begin() : algo)->run();
}
template void Autotuner::run(const std::string&, const ops::Gemm&, std::vector<Algo> (*)(Context&, const ops::Gemm&),
                             Context&);
template void Autotuner::run(const std::string&, const ops::Convolution&,
                             std::vector<Algo> (*)(Context&, const ops::Convolution&), Context&);

}  // namespace agon::cuda
