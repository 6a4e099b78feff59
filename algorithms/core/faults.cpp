#include "algorithms/core/faults.h"

#include <algorithm>
#include <cstdio>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "engine/random.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// Parses the list ["ITERATION:WORKER", ...] of a settings key into events of one kind.
std::vector<Event> parse_events(const nlohmann::json& list, const std::string& key, const std::string& kind,
                                int64_t workers) {
  std::vector<Event> events;
  for (const auto& entry : list) {
    const std::string text = entry.is_string() ? entry.get<std::string>() : json_text(entry);
    long long iteration = 0;
    long long worker = 0;
    int used = 0;
    if (std::sscanf(text.c_str(), "%lld:%lld%n", &iteration, &worker, &used) != 2 ||
        static_cast<size_t>(used) != text.size())
      fail(ErrorCode::kUsage, "{} contains \"{}\", expected \"iteration:worker\" such as \"1000:3\"", key, text);
    if (iteration < 1 || worker < 0 || worker >= workers)
      fail(ErrorCode::kUsage, "{} contains \"{}\", expected an iteration of at least 1 and a worker from 0 to {}", key,
           text, workers - 1);
    events.push_back({.iteration = iteration, .worker = worker, .kind = kind});
  }
  return events;
}

/// Returns the events of world.crash and world.join, ordered by iteration.
std::vector<Event> parse_listed_events(const RunConfig::World& world, int64_t workers) {
  std::vector<Event> events = parse_events(world.crash, "world.crash", "lost", workers);
  for (Event& event : parse_events(world.join, "world.join", "joined", workers)) events.push_back(std::move(event));
  std::stable_sort(events.begin(), events.end(),
                   [](const Event& a, const Event& b) { return a.iteration < b.iteration; });
  return events;
}

/// Returns for each worker whether it is alive at the start, which it is unless its first event is a join.
std::vector<bool> alive_at_start(const std::vector<Event>& events, int64_t workers) {
  std::vector<bool> is_alive(workers, true);
  std::vector<bool> seen(workers, false);
  for (const Event& event : events) {
    if (!seen[event.worker] && event.kind == "joined") is_alive[event.worker] = false;
    seen[event.worker] = true;
  }
  return is_alive;
}

/// Lists the workers that are alive, in ascending order.
std::vector<int64_t> living_workers(const std::vector<bool>& is_alive) {
  std::vector<int64_t> list;
  for (int64_t worker = 0; worker < std::ssize(is_alive); ++worker)
    if (is_alive[worker]) list.push_back(worker);
  return list;
}

/// Applies a crash or a join from the settings to `is_alive`, and returns the event. For a join, sets its `source` to a
/// random alive worker, whose models are copied. Throws Error(kUsage) if the event is impossible.
Event apply_listed_event(Event event, uint64_t seed, std::vector<bool>& is_alive) {
  const bool joins = event.kind == "joined";
  const bool changes_nothing = joins ? is_alive[event.worker] : !is_alive[event.worker];
  if (changes_nothing)
    fail(ErrorCode::kUsage,
         "world.{} lists worker {} at iteration {}, but that worker {}; check world.crash, world.crash_every and "
         "world.join",
         joins ? "join" : "crash", event.worker, event.iteration, joins ? "is already alive" : "is not alive then");
  if (joins) {
    const std::vector<int64_t> others = living_workers(is_alive);
    if (others.empty())
      fail(ErrorCode::kUsage, "world.join lists worker {} at iteration {}, but no worker is left to copy models from",
           event.worker, event.iteration);
    HostRandom random(seed, RandomStream::kFaults, static_cast<uint32_t>(event.worker),
                      static_cast<uint64_t>(event.iteration));
    event.source = others[random.randint(std::ssize(others))];
  }
  is_alive[event.worker] = joins;
  return event;
}

/// Marks a random alive worker as failed, and returns that event. At least one worker must be alive.
Event crash_random_worker(int64_t iteration, uint64_t seed, std::vector<bool>& is_alive) {
  const std::vector<int64_t> candidates = living_workers(is_alive);
  HostRandom random(seed, RandomStream::kFaults, kServerRandomId, static_cast<uint64_t>(iteration));
  const int64_t worker = candidates[random.randint(std::ssize(candidates))];
  is_alive[worker] = false;
  return {iteration, worker, "lost"};
}

}  // namespace

nlohmann::json to_json(const std::vector<Event>& events) {
  nlohmann::json list = nlohmann::json::array();
  for (const Event& event : events) {
    list.push_back({{"iteration", event.iteration}, {"worker", event.worker}, {"kind", event.kind}});
    if (!event.site.empty()) list.back().update({{"site", event.site}, {"detail", event.detail}});
  }
  return list;
}

std::vector<Event> events_from_json(const UntrustedJson& list, int64_t workers) {
  constexpr size_t kMaxText = 2000;
  std::vector<Event> events;
  for (const UntrustedJson& event : list.list(0, UntrustedJson::kMaxCount)) {
    const auto text = [&](const char* key) { return event.contains(key) ? event.at(key).text(kMaxText) : ""; };
    events.push_back({.iteration = event.at("iteration").count(),
                      .worker = event.at("worker").integer(0, workers - 1),
                      .kind = event.at("kind").text(kMaxText),
                      .site = text("site"),
                      .detail = text("detail")});
  }
  return events;
}

FaultSchedule::FaultSchedule(const Settings& settings, int64_t workers, int64_t iterations, uint64_t seed)
    : scales_with_run_(!config_of(settings).world.crash_every.word.empty()) {
  const RunConfig::World& world = config_of(settings).world;
  const std::vector<Event> listed = parse_listed_events(world, workers);
  // Iterations between random failures; 0: none.
  const int64_t every = scales_with_run_ ? std::max<int64_t>(1, iterations / workers) : world.crash_every.value;

  std::vector<bool> is_alive = alive_at_start(listed, workers);
  initial_ = living_workers(is_alive);
  if (initial_.empty())
    fail(ErrorCode::kUsage, "world.join makes every worker join later, expected at least one worker from the start");

  const auto anyone_is_alive = [&] { return !living_workers(is_alive).empty(); };
  const auto can_crash_at_random = [&] { return every > 0 && anyone_is_alive(); };
  auto next = listed.begin();
  int64_t iteration = 0;
  while (next != listed.end() || can_crash_at_random()) {
    // Advance to the next iteration that has an event.
    const int64_t next_random = can_crash_at_random() ? (iteration / every + 1) * every : INT64_MAX;
    const int64_t next_listed = next != listed.end() ? next->iteration : INT64_MAX;
    iteration = std::min(next_listed, next_random);
    if (iteration > iterations) break;
    for (; next != listed.end() && next->iteration == iteration; ++next)
      events_.push_back(apply_listed_event(*next, seed, is_alive));
    if (iteration == next_random && anyone_is_alive())
      events_.push_back(crash_random_worker(iteration, seed, is_alive));
  }
}

std::vector<Event> FaultSchedule::at(const RunSchedule& run, int64_t iteration) const {
  const int64_t before = position(run, iteration - 1);
  const int64_t now = position(run, iteration);
  std::vector<Event> list;
  for (const Event& event : events_)
    if (event.iteration > before && event.iteration <= now) list.emplace_back(event).iteration = iteration;
  return list;
}

std::vector<int64_t> FaultSchedule::alive(int64_t iteration) const {
  std::vector<int64_t> list = initial_;
  for (const Event& event : events_) {
    if (event.iteration >= iteration) break;
    if (event.kind == "joined")
      list.insert(std::lower_bound(list.begin(), list.end(), event.worker), event.worker);
    else
      std::erase(list, event.worker);
  }
  return list;
}

}  // namespace agon
