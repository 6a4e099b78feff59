#include "algorithms/train/plan.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/faults.h"
#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/metrics/extractor.h"
#include "algorithms/train/initial_weights.h"
#include "engine/distributed/training_loop.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/common/workspace.h"
#include "kernels/runtime/counting_device.h"
#include "kernels/runtime/log.h"

namespace agon {
namespace {

using nlohmann::json;

/// Accumulates the traffic and FLOPs of a run's segments, each multiplied by an extrapolation factor.
class WeightedStats {
 public:
  void add(const CommStats& part, double times) {
    for (const auto& [key, sides] : part.entries()) {
      Sides& totals = traffic_[key];
      totals.sent.add(sides.sent, times);
      totals.received.add(sides.received, times);
    }
    flops_.add_flops(part, times);
  }
  const CommStats& flops() const { return flops_; }

  /// Returns the totals by message kind: {"batches": {"bytes", "messages"}, ...}.
  json traffic() const {
    std::map<MessageKind, Sum> by_kind;
    for (const auto& [key, entry] : traffic_) {
      by_kind[key.first].bytes += entry.sent.bytes;
      by_kind[key.first].messages += entry.sent.messages;
    }
    json list = json::object();
    for (const auto& [kind, sum] : by_kind)
      if (sum.messages > 0)
        list[name(kind)] = {{"bytes", std::llround(sum.bytes)}, {"messages", std::llround(sum.messages)}};
    return list;
  }
  /// Returns the bytes that one participant sends and receives, by message kind.
  json sides(int64_t participant) const {
    json list = json::object();
    for (const auto& [key, entry] : traffic_)
      if (key.second == participant)
        list[name(key.first)] = {{"received_bytes", std::llround(entry.received.bytes)},
                                 {"sent_bytes", std::llround(entry.sent.bytes)}};
    return list;
  }

 private:
  struct Sum {
    double bytes = 0, messages = 0;
    void add(const Traffic& traffic, double times) {
      bytes += times * static_cast<double>(traffic.bytes);
      messages += times * static_cast<double>(traffic.messages);
    }
  };
  struct Sides {
    Sum sent, received;
  };
  std::map<CommStats::Key, Sides> traffic_;
  CommStats flops_;
};

/// Returns for each message kind the most bytes that any worker sends or receives. A swap may leave workers out.
json max_worker_bytes_json(const CommStats& comm_stats) {
  std::map<std::string, int64_t> max_bytes;
  for (const auto& [key, sides] : comm_stats.entries()) {
    if (key.second == kServer) continue;
    int64_t& largest = max_bytes[name(key.first)];
    largest = std::max({largest, sides.sent.bytes, sides.received.bytes});
  }
  return max_bytes;
}

/// Runs an algorithm on the counting device, and accumulates its cost.
class DryRun {
 public:
  DryRun(const Settings& settings, const DataShape& data, bool every_iteration = false)
      : context(settings, data),
        program(make_algorithm(context)),
        schedule(iterations_of(settings), config_of(settings).run.rescheduled),
        iterations(schedule.last()),
        faults(settings, context.workload().workers, iterations_of(settings), context.workload().seed),
        every_iteration_(every_iteration) {
    context.schedule() = schedule;
  }

  /// Simulates the whole run with its scheduled failures and joins, and fills in the public totals.
  void run() {
    const std::vector<int64_t> initial = faults.alive(1);
    for (int64_t worker = 0; worker < context.workload().workers; ++worker)
      if (!std::ranges::binary_search(initial, worker)) program->remove_worker(worker);  // It joins later.
    // The run is split into segments with the same workers and networks. A segment ends at a scheduled failure or join,
    // or before the feature discriminators start.
    const std::vector<Event>& events = faults.events();
    const auto iteration_of = [&](const Event& event) {
      return faults.scales_with_run() ? first_to_reach(event.iteration) : event.iteration;
    };
    const int64_t backbone_start = first_to_reach(context.networks().last_start());
    const double effort_per_segment = kMaxEffort / static_cast<double>(events.size() + 1);
    size_t next_event = 0;
    for (int64_t begin = 1; begin <= iterations && world().membership().size() > 0;) {
      int64_t last = next_event < events.size() ? std::min(iteration_of(events[next_event]), iterations) : iterations;
      if (begin < backbone_start) last = std::min(last, backbone_start - 1);
      run_segment(begin, last, effort_per_segment);
      completed = last;
      for (; next_event < events.size() && iteration_of(events[next_event]) == last; ++next_event)
        apply_event(events[next_event]);
      accumulate(1);  // the models that were sent to joining workers
      begin = last + 1;
    }
    seconds += world().trace().clock().seconds();
    finish();
  }

  /// Runs the first `count` iterations without skipping any and without failures. Stops early after `max_operations`
  /// device operations. Returns the longest period of a periodic action, such as a swap, in iterations.
  int64_t run_first(int64_t count, int64_t max_operations = INT64_MAX) {
    int64_t longest = 0;
    for (int64_t i = 0; i < count && counted().launches < max_operations; ++i) {
      world().next_iteration();
      program->run_iteration();
      longest = std::max(longest, world().trace().longest_period());
    }
    finish();
    return longest;
  }

  TrainContext context;
  const std::unique_ptr<Program> program;
  const RunSchedule schedule;
  const int64_t iterations;
  const FaultSchedule faults;

  int64_t completed = 0;  ///< Iterations run; fewer than `iterations` if all workers fail.
  WeightedStats total;
  CommStats ordinary;             ///< The iteration with the least traffic per worker.
  CommStats exchange;             ///< The iteration with the most traffic per worker.
  Cost cost;                      ///< Total of all device operations.
  double seconds = 0;             ///< Simulated time.
  bool estimated = false;         ///< Whether a segment was extrapolated.
  int64_t result_parameters = 0;  ///< Parameters of the models that the run saves.

 private:
  // A dry run limits its own running time by counting "effort", in units of about half a microsecond.
  static constexpr double kMaxEffort = 3e6;
  /// Effort of a device operation. It takes about 2.5 units, but that could cut short the dry runs of `agon check` and
  /// `run.tflop`.
  static constexpr double kOperation = 1;
  static constexpr double kMessage = 4;  ///< Effort of a message that the algorithm sends.
  static constexpr double kTimed = 0.1;  ///< Effort of a message that is only replayed on the simulated clock.

  World& world() { return context.world(); }
  const Cost& counted() const { return static_cast<const CountingDevice&>(*context.device()).total(); }

  /// Adds or removes the worker of a scheduled join or failure.
  void apply_event(const Event& event) {
    if (event.kind == "joined")
      program->add_worker(event.worker, event.source);
    else
      program->remove_worker(event.worker);
  }

  /// Calls samples() and results(), as a real run does, and counts the parameters that it saves.
  void finish() {
    if (const GeneratorSpec* generator = context.networks().generator()) {
      result_parameters = generator->network->parameters();
      if (!is_generator_kept_at_sites(context)) note_generator_outgoing();
    }
    program->fetch_samples();
    std::set<const Network*> own;  // This dry run has the workers of all sites, but a site saves only its own.
    for (const Program::TrainedModel& model : program->fetch_results())
      if (!model.is_own || own.insert(model.network.get()).second) result_parameters += model.network->parameters();
  }

  /// Lists what the sites send so that the server can score, save and check the generator.
  void note_generator_outgoing() {
    TrainingLoop& loop = world().loop();
    for (const Model& model : context.networks().generator_models)
      if (!model.batched().on_server())
        loop.note_outgoing(fmt::format("the weights of the {}, to the server and other sites", model.impl().name()));
    loop.note_outgoing("a few percentages from the final check of the generator, to everybody");
  }

  /// Returns the first iteration whose schedule position is at least `planned`, or `iterations` + 1. Uses bisection.
  int64_t first_to_reach(int64_t planned) const {
    int64_t low = 1;
    int64_t high = iterations + 1;
    while (low < high) {
      if (const int64_t middle = (low + high) / 2; schedule.position(middle) < planned)
        low = middle + 1;
      else
        high = middle;
    }
    return low;
  }

  /// Moves the statistics that the cost trace has collected into `total`, multiplied by `times`.
  void accumulate(double times) { total.add(world().trace().take_comm_stats(), times); }

  /// Runs iterations `begin` to `last`, which have the same workers. Extrapolates the rest once `max_effort` is spent.
  void run_segment(int64_t begin, int64_t last, double max_effort) {
    const double seconds_before = world().trace().clock().seconds();
    const std::vector<int64_t> alive = world().membership().alive();
    Cost segment_cost;
    double effort = 0;
    int64_t i = begin;
    // Stop early only at the end of a period, so that the extrapolated part has its share of periodic actions.
    while (i <= last && (effort < max_effort || !world().trace().ends_period())) {
      const Cost before = counted();
      world().rng().set_iteration(i - 1);
      world().next_iteration();
      program->run_iteration();
      CostTrace& trace = world().trace();
      trace.finish(alive);
      const Cost step = counted() - before;
      const int64_t messages = track_extremes(trace.entries());
      // If this iteration equals the previous one, so do all until the next periodic action.
      int64_t repeats = 1;
      int64_t clock_replays = 0;
      if (trace.entries() == previous_ && !every_iteration_) {
        repeats = std::min(trace.next_change() - 1, last) - i + 1;
        clock_replays = trace.repeat(repeats - 1, alive);
      } else if (trace.next_change() > i + 1) {  // The next iteration may repeat this one.
        previous_ = trace.entries();
      }
      effort += kOperation * static_cast<double>(step.launches) + kMessage * static_cast<double>(messages) +
                kTimed * static_cast<double>(clock_replays * messages);
      segment_cost += step * static_cast<double>(repeats);
      i += repeats;
    }
    // Scale the totals up if the loop has stopped before `last`.
    const double times = static_cast<double>(last - begin + 1) / static_cast<double>(i - begin);
    estimated = estimated || times > 1;
    seconds += (times - 1) * (world().trace().clock().seconds() - seconds_before);
    cost += segment_cost * times;
    accumulate(times);
  }

  /// Updates `ordinary` and `exchange` with one iteration's trace, and returns its number of messages.
  int64_t track_extremes(const std::vector<CostTrace::Entry>& entries) {
    int64_t messages = 0;
    double bytes = 0;
    for (const CostTrace::Entry& entry : entries)
      if (const auto* sent = std::get_if<Exchange>(&entry))
        for (const Transfer& transfer : sent->messages) {
          ++messages;
          bytes += static_cast<double>(transfer.bytes);
        }
    if (bytes * static_cast<double>(iterations) > 0x1p62)
      fail(ErrorCode::kUsage,
           "run.iterations is {}, so the run's traffic would overflow a 64-bit byte counter; use fewer iterations",
           iterations);
    bytes /= static_cast<double>(world().membership().size());
    const auto record_iteration = [&](CommStats& comm_stats, double& extreme_bytes) {
      extreme_bytes = bytes;
      comm_stats = {};
      for (const CostTrace::Entry& entry : entries)
        std::visit([&](const auto& event) { comm_stats.record(event); }, entry);
    };
    if (bytes < min_bytes_) record_iteration(ordinary, min_bytes_);
    if (bytes > max_bytes_) record_iteration(exchange, max_bytes_);
    return messages;
  }

  const bool every_iteration_;              ///< Turns off the skipping of identical iterations.
  std::vector<CostTrace::Entry> previous_;  ///< Trace of the latest iteration that may repeat.
  double min_bytes_ = INFINITY;             ///< Bytes per worker in `ordinary`.
  double max_bytes_ = -1;                   ///< Bytes per worker in `exchange`.
};

/// Returns the bytes that sampling and scoring allocate on the counting device of `context`.
int64_t evaluation_bytes(const TrainContext& context, const DataShape& data) {
  const auto& counting = static_cast<const CountingDevice&>(*context.device());
  const int64_t before = counting.allocated_bytes();
  SamplingSpec spec{*context.networks().generator()};
  spec.condition_source = [](int64_t, float*) {};
  Generator generator(context.device(), spec);
  generator.set(generator.recalibrate(
      {std::vector<float>(spec.network->parameters()), std::vector<float>(spec.network->state())}));
  generator.sample(std::vector<int32_t>(generator.chunk_size()), 0, RandomStream::kSampling, 0);
  std::optional<FeatureExtractor> extractor;
  if (context.config().run.evaluate_every > 0 && !data.is_float && !data.sample.flat()) {
    extractor.emplace(random_extractor(context.device(), data.sample));
    extractor->extract(std::vector<uint8_t>(data.sample.size()), 1);
  }
  return counting.allocated_bytes() - before;
}

/// Returns the section "memory" of plan(), for a completed dry run.
json planned_memory_json(const DryRun& run, const DataShape& data) {
  const int64_t workers = run.context.workload().workers;
  json memory = memory_json(run.context, data);
  const BatchedModel::Memory at_workers = run.context.state().memory(/*with_server=*/false);
  memory["results"] = run.result_parameters * int64_t{sizeof(float)};
  memory["per_worker"] = at_workers.total() / workers;
  if (const int64_t bytes = run.context.networks().cached_bytes_per_sample()) memory["features_per_sample"] = bytes;
  memory["checkpoint_per_worker"] = (at_workers.weights + at_workers.moments) / workers;
  return memory;
}

/// Returns the section "traffic" of plan(), for a completed dry run.
json planned_traffic_json(const DryRun& run, const DataShape& data) {
  WeightedStats ordinary, exchange;
  ordinary.add(run.ordinary, 1);
  exchange.add(run.exchange, 1);
  const auto sides = [&](int64_t participant) {
    return json{{"per_iteration", ordinary.sides(participant)},
                {"per_exchange", exchange.sides(participant)},
                {"total", run.total.sides(participant)}};
  };
  const int64_t first_worker = run.faults.alive(1).front();
  json traffic = {{"per_iteration", max_worker_bytes_json(run.ordinary)},
                  {"per_exchange", max_worker_bytes_json(run.exchange)},
                  {"total", run.total.traffic()},
                  {"server", sides(kServer)},
                  {"worker", sides(first_worker)}};
  for (int64_t worker = 0; worker < std::ssize(data.workers); ++worker)  // At sites, workers may get unequal turns.
    traffic["by_worker"].push_back(run.total.sides(worker));
  return traffic;
}

}  // namespace

json plan_memory(const Settings& settings, const DataShape& data, const DeviceProperties& device) {
  Settings trial = first_iterations(settings);  // long enough for a lazy penalty and the feature discriminators
  if (uses_gan(settings))
    trial.set_integer("run.iterations", std::clamp<int64_t>(config_of(settings).discriminator.penalty_every, 4, 64));
  DryRun run(trial, data);
  auto& counting = static_cast<CountingDevice&>(*run.context.device());
  counting.imitate(device);
  run.run();
  json memory = memory_json(run.context, data);
  const int64_t training = counting.allocated_bytes();
  memory["buffers"] = std::max<int64_t>(0, training - run.context.state().memory().total());

  if (run.context.networks().generator()) memory["evaluation"] = evaluation_bytes(run.context, data);
  if (device.is_gpu()) memory["workspace"] = counting.workspace_bytes();
  if (counting.cudnn_bytes() > 0) memory["cudnn"] = counting.cudnn_bytes();

  int64_t total = 0;
  memory.erase("total");
  for (const json& bytes : memory) total += bytes.get<int64_t>();
  // If a GPU has no room for the dataset, its samples are streamed from the host.
  if (const int64_t samples = data.count * data.sample.size() * data.value_bytes();
      device.is_gpu() && total + workspace::headroom(samples) > device.memory) {
    memory["streamed"] = samples;
    memory["data"] = memory["data"].get<int64_t>() - samples;
    total -= samples;
  }
  memory["total"] = total;
  return memory;
}

namespace {

double bytes_per_process(const Settings& settings, const DataShape& data, const DeviceProperties& device, int ranks) {
  const json memory = plan_memory(settings, data, device);
  const auto bytes = [&](const char* name) { return memory.value(name, 0.0) / ranks; };
  if (device.is_gpu()) return bytes("total") + (ranks - 1) * bytes("cudnn");  // Each GPU has a cuDNN workspace.
  // The host also holds the program, and each thread's stack and scratch memory. A dataset can be memory-mapped.
  constexpr double kProgramBytes = 128 << 20, kThreadBytes = 16 << 20;
  const int64_t threads = config_of(settings).run.threads;
  return bytes("total") - bytes("data") + kProgramBytes +
         kThreadBytes * static_cast<double>(threads > 0 ? threads : available_cores());
}

/// Describes a key whose lower values need less memory.
struct Saving {
  const char* key;
  int64_t current;
  const char* companion = nullptr;  ///< an assignment without which the key may be refused
};

/// Halves the key of `saving` until the settings `fit`, and returns the flag that sets it. Returns "" if none does.
std::string flag_that_fits(const Settings& settings, const Saving& saving,
                           const std::function<bool(const Settings&)>& fit) {
  if (!settings.has(saving.key)) return "";
  const auto fits_with = [&](int64_t value, const char* companion) {
    try {
      Settings changed = settings;
      changed.set_integer(saving.key, value);
      if (companion) changed.set(companion);
      return fit(changed);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kUsage) throw;
      return false;
    }
  };
  for (int64_t value = saving.current / 2; value > 0; value /= 2) {
    const std::string flag = fmt::format("--set {}={}", saving.key, value);
    if (fits_with(value, nullptr)) return flag;
    if (saving.companion && fits_with(value, saving.companion))
      return fmt::format("{} --set {}", flag, saving.companion);
  }
  return "";
}

}  // namespace

std::string memory_warning(const Settings& settings, const DataShape& data, const DeviceProperties& device, int ranks) {
  const double needed = bytes_per_process(settings, data, device, ranks);
  const double available = static_cast<double>(device.is_gpu() ? device.memory : available_memory());
  if (needed <= available) return "";
  const auto fit = [&](const Settings& changed) {
    return bytes_per_process(changed, data, device, ranks) <= available;
  };
  const RunConfig& config = config_of(settings);
  const int64_t workers = config.world.workers;
  std::vector<std::string> flags;
  for (const Saving& saving : {Saving{"algorithm.batch_size", config.algorithm.batch_size},
                               {"algorithm.discriminators", workers, "algorithm.swap_optimizer_state=transfer"},
                               {"algorithm.workers_per_chunk", workers, "algorithm.optimizer_state=reset"}})
    if (std::string flag = flag_that_fits(settings, saving, fit); !flag.empty()) flags.push_back(std::move(flag));
  if (flags.empty() && data.workers.empty())
    if (std::string flag = flag_that_fits(settings, {"world.workers", workers}, fit); !flag.empty())
      flags.push_back(std::move(flag));
  const std::string advice = flags.empty() ? "use smaller networks or images, or more processes"
                                           : fmt::format("pass {}, which fits", format_list(flags, "or"));
  return fmt::format("in {} process the run needs {:.1f} GiB{}, but {} {:.1f} GiB; {}", ranks == 1 ? "one" : "each",
                     std::ceil(10 * needed / (1 << 30)) / 10, device.is_gpu() ? "" : " beside its data",
                     device.is_gpu() ? "the GPU has" : "it may use only", std::floor(10 * available / (1 << 30)) / 10,
                     advice);
}

void warn_about_memory(const Settings& settings, const DataShape& data, const Communicator& processes) {
  if (processes.rank() > 0) return;
  const DeviceProperties device = open_device(config_of(settings).run.device, 1)->properties();
  try {
    const std::string warning = memory_warning(settings, data, device, processes.size());
    if (!warning.empty()) log_warning("warning: {}", warning);
  } catch (const Error&) {  // The run itself reports it, with its own iteration and on all ranks.
  }
}

json memory_json(const TrainContext& context, const DataShape& data) {
  const BatchedModel::Memory sum = context.state().memory();
  const int64_t resident = data.count * (data.sample.size() * data.value_bytes() + 8 +  // an I32 label and index
                                         context.networks().cached_bytes_per_sample());
  return {{"weights", sum.weights},         {"gradients", sum.gradients}, {"moments", sum.moments},
          {"activations", sum.activations}, {"data", resident},           {"total", sum.total() + resident}};
}

json flops_json(const CommStats& comm_stats, int64_t iterations) {
  const auto mean = [&](double flops) {
    return std::llround(flops / static_cast<double>(std::max<int64_t>(1, iterations)));
  };
  return {{"per_iteration", mean(comm_stats.flops())},
          {"server_per_iteration", mean(comm_stats.flops(kServer))},
          {"worker_per_iteration", mean(comm_stats.busiest_worker_flops())},
          {"generator_at_worker_per_iteration", mean(comm_stats.busiest_worker_flops("generator"))}};
}

void check_settings(const Settings& settings, const DataShape& data) { DryRun(settings, data); }

int64_t dry_run(const Settings& settings, const DataShape& data, int64_t iterations) {
  return DryRun(settings, data).run_first(iterations);
}

ProgramTrace trace_program(Settings settings, const DataShape& data) {
  // The trace must not depend on whether a deadline has shortened the run, because sites learn that only later.
  settings.set_text("run.rescheduled", "");
  // DryRun::run() skips iterations that look identical, so it misses code that tests the iteration number without
  // World::every(). The first iterations therefore also run one by one, for at most a few seconds.
  constexpr int64_t kOneByOne = 10'000;
  constexpr int64_t kMaxOperations = 2'000'000;
  DryRun first(settings, data);
  DryRun whole(settings, data);
  first.run_first(std::min(kOneByOne, first.iterations), kMaxOperations);
  whole.run();
  ProgramTrace trace{first.context.world().loop().outgoing, first.context.world().loop().digest()};
  trace.outgoing.merge(whole.context.world().loop().outgoing);
  return trace;
}

void check_settings(const Settings& settings, const DataSource& data) {
  DryRun estimate(settings, shape_of(data));
  if (data.sites) check_site_shards(*data.sites);
  PretrainedWeights(estimate.context).load();
}

Settings first_iterations(Settings settings) {
  constexpr int64_t kIterations = 48;  // a multiple of the usual periods of lazy regularization
  settings.set_integer("run.iterations", kIterations);
  settings.set_text("run.rescheduled", "");
  if (const OrWord<int64_t> steps = config_of(settings).teacher.steps; steps.word.empty() && steps.value > 0)
    settings.set_integer("teacher.steps", 1);
  for (const char* assignment : {"world.crash=[]", "world.join=[]", "world.crash_every=0"}) settings.set(assignment);
  return settings;
}

FlopEstimate extrapolate_flops(const Settings& settings, const DataShape& data) {
  Settings trial = first_iterations(settings);
  bool fills_cache = false;  // Filling the feature cache costs FLOPs only once.
  const auto flops_of = [&](int64_t iterations) {
    trial.set_integer("run.iterations", iterations);
    DryRun run(trial, data);
    fills_cache |= run.context.networks().cached_bytes_per_sample() > 0;
    run.run();
    return run.total.flops().flops();
  };
  const int64_t count = iterations_of(trial);
  // Comparing runs of two lengths separates the one-time cost from the cost per iteration.
  const double first_flops = flops_of(count);
  const double later_flops = fills_cache ? flops_of(2 * count) - first_flops : first_flops;
  return {.once = first_flops - later_flops, .per_iteration = later_flops / static_cast<double>(count)};
}

json plan(const Settings& settings, const DataShape& data, bool every_iteration) {
  DryRun run(settings, data, every_iteration);
  run.run();
  const Workload& workload = run.context.workload();

  json result;
  result["algorithm"] = config_of(settings).algorithm.name;
  result["workers"] = workload.workers;
  result["batch"] = workload.batch;
  result["iterations"] = run.iterations;
  result["parameters"] = run.context.networks().parameter_counts();
  result["flops"] = flops_json(run.total.flops(), run.completed);
  for (const auto& network : run.context.networks().trained()) {
    result["frozen"][network->name()] = network->frozen();
    result["flops"].emplace(network->name(), std::llround(count_flops(network).forward));
  }
  const Cost per_iteration = run.cost * (1 / static_cast<double>(run.completed));
  result["device"] = {
      {"flops", per_iteration.flops}, {"bytes", per_iteration.bytes}, {"launches", per_iteration.launches}};
  if (run.estimated) result["estimated"] = result["extrapolated"] = true;
  if (run.context.world().loop().may_be_steered) result["estimated"] = result["steered"] = true;
  result["seconds_simulated"] = run.seconds;
  result["memory"] = planned_memory_json(run, data);
  result["traffic"] = planned_traffic_json(run, data);
  return result;
}

}  // namespace agon
