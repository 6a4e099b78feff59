// Which way computes a shape fastest.
#include "kernels/cuda/runtime/autotuner.h"

#include <algorithm>
#include <array>
#include <filesystem>
#include <fstream>
#include <limits>

#include "kernels/cuda/runtime/context.h"
#include "kernels/cuda/runtime/event.h"
#include "kernels/cuda/runtime/graph.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"

namespace fs = std::filesystem;

namespace agon::cuda {
namespace {

float milliseconds_between(const Event& start, const Event& end) {
  float milliseconds = 0;
  check(cudaEventElapsedTime(&milliseconds, start, end), "timing");
  return milliseconds;
}

/// Milliseconds of a run. Short ones are timed within a graph, as training runs them: what the host needs to queue them
/// does not count.
float time_of(const Algo& algo, Context& context) {
  constexpr int kRuns = 8, kLaunches = 2;
  constexpr float kLong = 5;
  algo.run();  // makes recipes and work space
  const Event start, end;
  check(cudaEventRecord(start, context.stream()), "timing");
  algo.run();
  check(cudaEventRecord(end, context.stream()), "timing");
  check(cudaEventSynchronize(end), "timing");
  const float once = milliseconds_between(start, end);
  const Graph graph(context, [&] {  // fails if the way cannot be part of one
    for (int i = 0; i < (once > kLong ? 1 : kRuns); ++i) algo.run();
  });
  if (once > kLong) return once;
  std::array<Event, kLaunches + 1> marks;
  graph.launch();  // while it runs the host queues the others, so that no mark waits for the host
  for (const Event& mark : marks) {
    check(cudaEventRecord(mark, context.stream()), "timing");
    if (&mark != &marks.back()) graph.launch();
  }
  check(cudaEventSynchronize(marks.back()), "timing");
  float best = std::numeric_limits<float>::infinity();
  for (int i = 0; i < kLaunches; ++i) best = std::min(best, milliseconds_between(marks[i], marks[i + 1]));
  return best / kRuns;
}

std::string names_of(const std::vector<Algo>& algos) {
  std::string names;
  for (const Algo& algo : algos) names += (names.empty() ? "" : ", ") + algo.name;
  return names;
}

}  // namespace

Autotuner::Autotuner(const std::string& device) : preferred_(variable("AGON_CUDA_ALGO")) {
  const fs::path folder = cache_folder();
  if (!preferred_.empty() || folder.empty()) return;
  std::string file = "ways of " + device;
  std::replace_if(
      file.begin(), file.end(), [](char c) { return c == '/' || c == ' '; }, '-');
  path_ = (folder / file).string();
  read();
}

void Autotuner::read() {
  std::ifstream lines(path_);
  for (std::string line; std::getline(lines, line);)
    if (const size_t tab = line.find('\t'); tab != std::string::npos)
      known_.emplace(line.substr(0, tab), line.substr(tab + 1));  // of several lines the first counts
}

void Autotuner::remember(const std::string& shape, const std::string& algo) {
  if (!path_.empty()) {
    std::error_code error;
    fs::create_directories(fs::path(path_).parent_path(), error);
    std::ofstream(path_, std::ios::app) << shape + "\t" + algo + "\n";  // one that cannot be written is timed again
    read();  // another process may have been first, and later runs go by what it wrote
  }
  known_.emplace(shape, algo);
}

const Algo& Autotuner::fastest(const std::vector<Algo>& algos, Context& context) const {
  constexpr float kClearly = 0.9f;
  const Algo* best = &algos.front();
  float shortest = std::numeric_limits<float>::infinity();
  for (const Algo& algo : algos) {
    try {
      const float time = time_of(algo, context);
      if (time < shortest) best = &algo, shortest = &algo == &algos.front() ? time * kClearly : time;
    } catch (const Error&) {  // a library that cannot do what it offered, or not within a graph: then not this way
      check(cudaStreamSynchronize(context.stream()), "timing");  // a lost GPU says so again
    }
  }
  return *best;
}

void Autotuner::run(const std::string& shape, const std::vector<Algo>& algos, Context& context, bool may_time) {
  const auto named = [&](const std::string& name) {
    return std::find_if(algos.begin(), algos.end(), [&](const Algo& algo) { return algo.name == name; });
  };
  const bool only = preferred_.ends_with('!');
  if (const auto algo = named(preferred_.substr(0, preferred_.size() - only)); algo != algos.end()) return algo->run();
  if (only)
    fail(ErrorCode::kUsage, "AGON_CUDA_ALGO is \"{}\", but \"{}\" cannot be computed that way, only by {}", preferred_,
         shape, names_of(algos));
  if (algos.size() == 1 || !preferred_.empty()) return algos.front().run();
  const std::string choice = shape + " by " + names_of(algos);  // where there are others to choose from, it is another
  if (may_time && !known_.contains(choice)) remember(choice, fastest(algos, context).name);
  const auto known = known_.find(choice);
  const auto algo = known == known_.end() ? algos.begin() : named(known->second);
  (algo == algos.end() ? algos.begin() : algo)->run();
}

}  // namespace agon::cuda
