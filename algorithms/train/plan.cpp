#include "algorithms/train/plan.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/train/faults.h"
#include "kernels/runtime/counting_device.h"

namespace agon {
namespace {

using nlohmann::json;

/// The sums of a run's parts, each of which stands for so many times as much.
class Parts {
 public:
  void add(const CommStats& part, double times) {
    for (const auto& [key, sides] : part.entries()) {
      Moved& own = moved_[key];
      own.sent.add(sides.sent, times), own.received.add(sides.received, times);
    }
    flops_.add_flops(part, times);
  }
  const CommStats& flops() const { return flops_; }

  /// {"batches": {"bytes", "messages"}, ...}
  json traffic() const {
    std::map<MessageKind, Sum> all;
    for (const auto& [key, moved] : moved_)
      all[key.first].bytes += moved.sent.bytes, all[key.first].messages += moved.sent.messages;
    json list = json::object();
    for (const auto& [kind, sum] : all)
      if (sum.messages > 0)
        list[name(kind)] = {{"bytes", std::llround(sum.bytes)}, {"messages", std::llround(sum.messages)}};
    return list;
  }
  /// What one participant sends and receives of each kind.
  json sides(int64_t participant) const {
    json list = json::object();
    for (const MessageKind kind : kMessageKinds)
      if (const auto found = moved_.find({kind, participant}); found != moved_.end())
        list[name(kind)] = {{"received_bytes", std::llround(found->second.received.bytes)},
                            {"sent_bytes", std::llround(found->second.sent.bytes)}};
    return list;
  }

 private:
  struct Sum {
    double bytes = 0, messages = 0;
    void add(const Traffic& traffic, double times) {
      bytes += times * static_cast<double>(traffic.bytes), messages += times * static_cast<double>(traffic.messages);
    }
  };
  struct Moved {
    Sum sent, received;
  };
  std::map<CommStats::Key, Moved> moved_;
  CommStats flops_;
};

/// Of each kind what the worker moves that moves most, in one direction: in some swaps not all take part.
json at_worker_json(const CommStats& comm_stats) {
  std::map<std::string, int64_t> max;
  for (const auto& [key, sides] : comm_stats.entries()) {
    if (key.second == kServer) continue;
    int64_t& now = max[name(key.first)];
    now = std::max({now, sides.sent.bytes, sides.received.bytes});
  }
  return max;
}

/// A run on a device that only counts.
class Estimate {
 public:
  Estimate(const Settings& settings, const DataShape& data, bool all = false)
      : context(settings, data),
        algorithm(make_algorithm(context)),
        iterations(iterations_of(settings)),
        faults(settings, context.gan().workers, iterations, context.gan().seed),
        all_(all) {}

  void run() {
    for (int64_t worker = 0; worker < context.gan().workers; ++worker)
      if (const auto there = faults.alive(1); !std::binary_search(there.begin(), there.end(), worker))
        algorithm->remove_worker(worker);
    // From one fault to the next.
    const std::vector<Event>& events = faults.events();
    size_t next = 0;
    for (int64_t begin = 1; begin <= iterations && world().membership().size() > 0;) {
      const int64_t last = next < events.size() ? events[next].iteration : iterations;
      run_through(begin, last, kMaxEffort / static_cast<double>(events.size() + 1));
      made = last;
      for (; next < events.size() && events[next].iteration == last; ++next)
        if (events[next].kind == "joined")
          algorithm->add_worker(events[next].worker, events[next].source);
        else
          algorithm->remove_worker(events[next].worker);
      book(1);
      begin = last + 1;
    }
    seconds += world().trace().clock().seconds();
  }

  TrainContext context;
  const std::unique_ptr<Algorithm> algorithm;
  const int64_t iterations;
  const FaultSchedule faults;

  int64_t made = 0;  ///< iterations until the last, or until nobody was left
  Parts total;
  CommStats ordinary, exchange;  ///< of the iterations that move least and most for each worker
  Cost cost;                     ///< of all operations
  double seconds = 0;            ///< simulated
  bool estimated = false;

 private:
  /// Half a microsecond each: on operations, and on messages that are made or only timed.
  static constexpr double kMaxEffort = 3e6, kOperation = 0.3, kMessage = 4, kTimed = 0.1;

  World& world() { return context.world(); }
  const Cost& counted() const { return static_cast<const CountingDevice&>(*context.device()).total(); }

  /// Enters what the journal has counted since the last time.
  void book(double times) { total.add(world().trace().take_comm_stats(), times); }

  /// Iterations `begin` to `last`, among the same workers. After `most` of effort the rest is taken to be like them.
  void run_through(int64_t begin, int64_t last, double max) {
    const double seconds_before = world().trace().clock().seconds();
    const std::vector<int64_t> alive = world().membership().alive();
    Cost cost_here;
    double effort = 0;
    std::vector<int64_t> none;
    std::vector<int64_t>& steps = context.privacy() ? context.privacy()->steps() : none;
    const std::vector<int64_t> steps_before = steps;
    int64_t i = begin;
    while (i <= last && (effort < max || !world().trace().ends_period())) {
      const Cost before = counted();
      const std::vector<int64_t> latest_steps = steps;
      world().rng().set_iteration(i - 1);
      world().next_iteration();
      algorithm->run_iteration();
      CostTrace& trace = world().trace();
      trace.finish(alive);
      const Cost step = counted() - before;
      const int64_t messages = remember(trace.entries());
      // Like the one before: then all are, until something is due.
      int64_t alike = 1, timed = 1;
      if (trace.entries() == latest_ && !all_) {
        alike = std::min(trace.next_change() - 1, last) - i + 1;
        timed += trace.repeat(alike - 1, alive);
      } else if (trace.next_change() > i + 1) {
        latest_ = trace.entries();
      }
      effort += kOperation * static_cast<double>(step.launches) + kMessage * static_cast<double>(messages) +
                kTimed * static_cast<double>((timed - 1) * messages);
      cost_here += step * static_cast<double>(alike);
      for (size_t n = 0; n < steps.size(); ++n) steps[n] += (alike - 1) * (steps[n] - latest_steps[n]);
      i += alike;
    }
    const double times = static_cast<double>(last - begin + 1) / static_cast<double>(i - begin);
    estimated = estimated || times > 1;
    seconds += (times - 1) * (world().trace().clock().seconds() - seconds_before);
    for (size_t n = 0; n < steps.size(); ++n)
      steps[n] += std::llround((times - 1) * static_cast<double>(steps[n] - steps_before[n]));
    cost += cost_here * times;
    book(times);
  }

  /// Keeps the messages of an iteration if it is the least or the most; returns how many there are.
  int64_t remember(const std::vector<CostTrace::Entry>& entries) {
    int64_t messages = 0;
    double bytes = 0;
    for (const CostTrace::Entry& entry : entries)
      if (const auto* sent = std::get_if<Exchange>(&entry))
        for (const Transfer& transfer : sent->messages) ++messages, bytes += static_cast<double>(transfer.bytes);
    if (bytes * static_cast<double>(iterations) > 0x1p62)
      fail(ErrorCode::kUsage, "run.iterations is {}, and such a run sends more bytes than can be counted; give fewer",
           iterations);
    bytes /= static_cast<double>(world().membership().size());
    const auto keep = [&](CommStats& comm_stats, double& record) {
      record = bytes, comm_stats = {};
      for (const CostTrace::Entry& entry : entries)
        std::visit([&](const auto& deed) { comm_stats.record(deed); }, entry);
    };
    if (bytes < least_) keep(ordinary, least_);
    if (bytes > most_) keep(exchange, most_);
    return messages;
  }

  const bool all_;                        // makes every iteration
  std::vector<CostTrace::Entry> latest_;  // of an ordinary iteration
  double least_ = INFINITY, most_ = -1;
};

}  // namespace

json memory_json(const TrainContext& context, const DataShape& data) {
  const BatchedModel::Memory sum = context.state().memory();
  const int64_t resident = data.count * (data.sample.size() * data.value_bytes + 8);  // labels and order are I32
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

void check(const Settings& settings, const DataShape& data) { Estimate(settings, data); }

int64_t dry_run(const Settings& settings, const DataShape& data, int64_t iterations) {
  Estimate estimate(settings, data);
  World& world = estimate.context.world();
  int64_t longest = 0;
  for (int64_t i = 0; i < iterations; ++i) {
    world.next_iteration();
    estimate.algorithm->run_iteration();
    longest = std::max(longest, world.trace().longest_period());
  }
  return longest;
}

void check(const Settings& settings, const DataSource& data) {
  const Estimate estimate(settings, shape_of(data));
  if (data.sites) check_site_shards(settings, estimate.context.gan(), *data.sites);
  if (const std::string start = settings.text("generator.init_from"); !start.empty())
    read_generator(start, estimate.context.gan().generator);
}

json plan(const Settings& settings, const DataShape& data, bool all) {
  Estimate run(settings, data, all);
  run.run();
  const GanConfig& gan = run.context.gan();
  const int64_t tables = gan.generator.network->table_parameters();
  const std::vector<int64_t> at_start = run.faults.alive(1);

  json result;
  result["algorithm"] = settings.text("algorithm.name");
  result["workers"] = gan.workers;
  result["batch"] = gan.batch;
  result["iterations"] = run.iterations;
  result["parameters"] = {{"generator", gan.generator.network->parameters() - tables},
                          {"embedding", tables},
                          {"discriminator", gan.discriminator->parameters()}};
  result["flops"] = flops_json(run.total.flops(), run.made);
  result["flops"]["generator"] = std::llround(count_flops(gan.generator.network).forward);
  result["flops"]["discriminator"] = std::llround(count_flops(gan.discriminator).forward);
  const Cost each = run.cost * (1 / static_cast<double>(run.made));
  result["device"] = {{"flops", each.flops}, {"bytes", each.bytes}, {"launches", each.launches}};
  if (run.estimated) result["estimated"] = true;
  if (const DpSgd* privacy = run.context.privacy())
    result["privacy"] = {{"epsilon", privacy->spent().epsilon}, {"delta", privacy->spent().delta}};
  result["seconds_simulated"] = run.seconds;
  result["memory"] = memory_json(run.context, data);

  // The contract: bytes per worker in an ordinary iteration, and everything in total.
  Parts ordinary, exchange;
  ordinary.add(run.ordinary, 1), exchange.add(run.exchange, 1);
  const auto sides = [&](int64_t participant) {
    return json{{"per_iteration", ordinary.sides(participant)},
                {"per_exchange", exchange.sides(participant)},
                {"total", run.total.sides(participant)}};
  };
  result["traffic"] = {{"per_iteration", at_worker_json(run.ordinary)},
                       {"per_exchange", at_worker_json(run.exchange)},
                       {"total", run.total.traffic()},
                       {"server", sides(kServer)},
                       {"worker", sides(at_start.front())}};
  return result;
}

}  // namespace agon
