#include "kernels/runtime/profiler.h"

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <mutex>
#include <nlohmann/json.hpp>

#include "kernels/error.h"
#include "kernels/runtime/counting_device.h"
#include "kernels/runtime/forwarding_device.h"

namespace agon {
namespace {

using Clock = std::chrono::steady_clock;

/// Describes one operation that has run.
struct Event {
  const char* operation;
  std::string layer;  // empty between layers
  int64_t iteration;
  Clock::time_point begin, end;
  double flops;
};

/// Collects the events of a process, and reports them when it is destroyed.
class Profile {
 public:
  explicit Profile(const std::string& path) : path_(path) {
    // Appending leaves an earlier trace alone if this process trains nothing.
    if (!std::ofstream(path_, std::ios::app))
      fail(ErrorCode::kUsage, "AGON_PROFILE: cannot create {} ({}); name a file in a folder that exists", path_,
           std::strerror(errno));
  }
  ~Profile() {
    if (events_.empty()) return;
    try {
      report();
    } catch (const std::exception& error) {  // It must not replace the exit code of the process.
      std::fprintf(stderr, "Cannot write %s: %s\n", path_.c_str(), error.what());
    }
  }

  /// Sets the rank under which the profile is reported. Has no effect once an operation has been recorded.
  void set_rank(int rank) {
    const std::lock_guard lock(mutex_);
    if (events_.empty()) rank_ = rank;
  }

  /// Adds an operation to the totals of its layer, and to the trace unless that is full.
  void add(Event event) {
    const std::lock_guard lock(mutex_);
    if (event.iteration != last_iteration_) {
      last_iteration_ = event.iteration;
      ++iterations_;
      // The totals leave out the first iteration, which allocates memory and tunes kernels.
      if (iterations_ == 2) layers_.clear();
    }
    Total& total = layers_[event.layer];
    total.seconds += std::chrono::duration<double>(event.end - event.begin).count();
    total.flops += event.flops;
    constexpr size_t kMaxEvents = 100'000;
    if (events_.size() < kMaxEvents) events_.push_back(std::move(event));
  }

 private:
  /// Prints the table, and writes the trace.
  void report() {
    // Only rank 0 prints a table. The other ranks put their number into the name of their trace.
    if (rank_ == 0)
      print_table();
    else
      path_ = fmt::format("{}.rank{}.json", path_.substr(0, path_.rfind(".json")), rank_);
    std::ofstream file(path_);
    file << trace().dump(-1, ' ', false, nlohmann::json::error_handler_t::replace) << std::flush;
    print(file ? fmt::format("Wrote {} operations to {}, which Perfetto opens.", events_.size(), path_)
               : fmt::format("Cannot write {}: {}", path_, std::strerror(errno)));
  }

  struct Total {
    double seconds = 0, flops = 0;
  };

  static void print(const std::string& line) { std::fputs((terminal_text(line) + "\n").c_str(), stderr); }

  /// Prints the mean time per iteration of each layer to stderr, the slowest first.
  void print_table() const {
    std::vector<std::pair<std::string, Total>> rows(layers_.begin(), layers_.end());
    std::ranges::sort(rows, std::greater(), [](const auto& row) { return row.second.seconds; });
    Total all;
    for (const auto& [layer, total] : rows) {
      all.seconds += total.seconds;
      all.flops += total.flops;
    }
    rows.emplace_back("all", all);
    const int64_t iterations = std::max<int64_t>(iterations_ - 1, 1);
    print(fmt::format("Mean of {} iteration(s), forward and backward:", iterations));
    print(fmt::format("{:>10} {:>7} {:>9}  layer", "ms", "share", "GFLOP/s"));
    for (const auto& [layer, total] : rows)
      print(fmt::format("{:10.3f} {:6.1f}% {:9.1f}  {}", 1e3 * total.seconds / static_cast<double>(iterations),
                        100 * total.seconds / all.seconds, total.flops / total.seconds / 1e9,
                        layer.empty() ? "outside the layers" : layer));
  }

  /// Returns the events in Chrome's trace format, as nested spans for the iterations, the layers and the operations.
  nlohmann::json trace() const {
    nlohmann::json spans = nlohmann::json::array();
    const auto add_span = [&](const std::string& name, const char* category, size_t first, size_t last) {
      const auto nanoseconds = [](Clock::duration time) { return std::chrono::nanoseconds(time).count(); };
      spans.push_back({{"name", name},
                       {"cat", category},
                       {"ph", "X"},
                       {"pid", rank_},
                       {"tid", 0},
                       {"ts", nanoseconds(events_[first].begin - events_.front().begin) / 1e3},
                       {"dur", nanoseconds(events_[last].end - events_[first].begin) / 1e3}});
    };
    // At the first event of an iteration or a layer, look ahead for its last event, and add a span over all of them.
    for (size_t i = 0, end_of_iteration = 0, end_of_layer = 0; i < events_.size(); ++i) {
      const Event& event = events_[i];
      if (i == end_of_iteration) {
        while (end_of_iteration < events_.size() && events_[end_of_iteration].iteration == event.iteration)
          ++end_of_iteration;
        add_span(fmt::format("iteration {}", event.iteration), "iteration", i, end_of_iteration - 1);
      }
      if (i == end_of_layer) {
        while (end_of_layer < end_of_iteration && events_[end_of_layer].layer == event.layer) ++end_of_layer;
        if (!event.layer.empty()) add_span(event.layer, "layer", i, end_of_layer - 1);
      }
      add_span(event.operation, "operation", i, i);
    }
    return {{"traceEvents", std::move(spans)}};
  }

  int rank_ = 0;
  std::string path_;
  std::mutex mutex_;
  std::vector<Event> events_;  // the first ones
  std::map<std::string, Total> layers_;
  int64_t last_iteration_ = 0, iterations_ = 0;
};

class ProfilingDevice final : public ForwardingDevice<ProfilingDevice> {
 public:
  ProfilingDevice(std::shared_ptr<Device> inner, Profile& profile)
      : ForwardingDevice(std::move(inner)), profile_(profile) {}

  void begin_iteration(int64_t iteration, int rank) {
    iteration_ = iteration;
    profile_.set_rank(rank);
  }
  void annotate(std::string_view layer) override { layer_ = layer; }

  template <class Op>
  void intercept(const char* name, const Op& op) {
    if (iteration_ == 0) return inner().run(op);
    inner().synchronize();
    const Clock::time_point begin = Clock::now();
    inner().run(op);
    inner().synchronize();
    profile_.add({name, layer_, iteration_, begin, Clock::now(), cost(op).flops});
  }

 private:
  Profile& profile_;
  std::string layer_;
  int64_t iteration_ = 0;
};

}  // namespace

std::shared_ptr<Device> with_profiler(std::shared_ptr<Device> device) {
  const char* const path = std::getenv("AGON_PROFILE");
  if (!path || !*path) return device;
  static Profile profile(path);
  return std::make_shared<ProfilingDevice>(std::move(device), profile);
}

Device& without_profiler(Device& device) {
  const auto* const profiler = dynamic_cast<const ProfilingDevice*>(&device);
  return profiler ? profiler->inner() : device;
}

void profile_iteration(Device& device, int64_t iteration, int rank) {
  if (auto* const profiler = dynamic_cast<ProfilingDevice*>(&device)) profiler->begin_iteration(iteration, rank);
}

}  // namespace agon
