// What every algorithm must do, tried on small runs.
#include "algorithms/train/conformance.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>
#include <regex>

#include "algorithms/train/checkpoint_files.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/comm/threads.h"
#include "engine/io/checksum.h"
#include "engine/text.h"

namespace agon {
namespace {

using nlohmann::json;
using Assignments = std::vector<std::string>;

DataSource data_of(const Settings& settings, int64_t count = 200) {
  return synthesize(settings.text("data.path"), {.count = count, .test_count = 100, .seed = 1});
}

/// A small run of the algorithm: first what suits it, then what the trial asks for.
Settings small_run(const std::string& toml, const Assignments& given, const Assignments& trial = {}) {
  const Settings named = resolve_settings(toml, "agon check", given);
  const AlgorithmKind& kind = algorithm_kind(named.text("algorithm.name"));
  Assignments all = kind.check_overrides;
  all.insert(all.end(), trial.begin(), trial.end());
  all.insert(all.end(), given.begin(), given.end());
  return resolve_settings(toml, "agon check", all);
}

/// What a few iterations are to show happens within them, for algorithms that have such keys.
Assignments soon(const Settings& settings) {
  Assignments list = {"run.evaluate_every=0"};
  for (const auto& [key, value] : {std::pair{"algorithm.round_iterations", "3"}, {"algorithm.swap_epochs", "0.5"}})
    if (settings.has(key)) list.push_back(fmt::format("{}={}", key, value));
  return list;
}

/// Trials are long enough for what happens at most every so many iterations.
constexpr int64_t kLongestPeriod = 200;

/// How long a trial has to be to show everything that happens in this algorithm, at least 4.
int64_t period_of(const Settings& settings) {
  const int64_t period = dry_run(settings, shape_of(data_of(settings)), kLongestPeriod);
  if (period > kLongestPeriod)
    fail(ErrorCode::kUsage,
         "something happens every {} iterations, which is too late for small runs; put settings with which it happens "
         "sooner behind make<Class>: {{\"algorithm.my_interval=10\"}}",
         period);
  return std::max<int64_t>(4, period);
}

/// A fingerprint of each part of the state, by name.
using State = std::map<std::string, uint64_t>;
State state_of(TrainContext& context) {
  State parts;
  const auto add = [&](const std::string& name, const float* values, int64_t count) {
    const std::vector<float> host = to_host(*context.device(), values, count);
    Checksum sum;
    sum.add(&parts[name], sizeof(uint64_t));
    sum.add(host.data(), host.size() * sizeof(float));
    parts[name] = sum.value();
  };
  for (const auto& [name, model] : context.state().models()) {
    for (const BatchedModel::Arena& arena : model->arenas()) add(name, arena.data, model->replicas() * arena.count);
    if (!model->trains()) continue;
    const std::vector<float> rates = model->learning_rates();
    const std::vector<int32_t> steps = model->steps();
    const auto count = static_cast<size_t>(model->replicas());
    parts[name] ^= checksum64(rates.data(), count * sizeof(float)) ^ checksum64(steps.data(), count * sizeof(int32_t));
  }
  for (const auto& rows : context.state().rows())
    add(rows.name, rows.values.data, std::ssize(context.membership().local_workers()) * rows.count());
  const json values = context.state().values();
  for (const auto& [name, value] : values.items()) {
    const std::string text = value.dump();
    parts[name] = checksum64(text.data(), text.size());
  }
  const std::string trace = context.trace().to_json().dump();
  parts["messages and simulated time"] = checksum64(trace.data(), trace.size());
  return parts;
}

/// The names of the parts that differ: "discriminators" and "generator".
std::string differing(const State& a, const State& b) {
  std::vector<std::string> names;
  for (const auto& [name, sum] : a)
    if (const auto other = b.find(name); other == b.end() || other->second != sum) names.push_back('"' + name + '"');
  return listed(names);
}

// ---- The plan -------------------------------------------------------------------------------------------------------

std::string differs_from_plan(const Settings& settings) {
  const DataSource data = data_of(settings);
  Settings longer = settings;
  constexpr int64_t kMany = 10 * kLongestPeriod + 1;
  longer.set_integer("run.iterations", kMany);
  const json skipping = plan(longer, shape_of(data)), whole = plan(longer, shape_of(data), /*all=*/true);
  if (skipping["traffic"]["total"] != whole["traffic"]["total"] && !skipping.contains("estimated"))
    return fmt::format(
        "agon plan says that {} iterations send {}, but they send {}; it makes one of several equal iterations, so ask "
        "trace().due(K) for what happens every K iterations, and call mark_change_at(K) before what begins at K",
        kMany, skipping["traffic"]["total"].dump(), whole["traffic"]["total"].dump());
  const json planned = plan(settings, shape_of(data));
  Trainer trainer(settings, data);
  const Summary summary = trainer.fit();
  const char* const why =
      "; agon plan runs the same iterate() on a device whose numbers are all 0, so what is computed and sent may "
      "depend on settings, iteration and shared_random(), but not on what was learnt; if it is drawn, "
      "trace().mark_change_at(world().iteration() + 1) tells the plan that the next iteration is not like this "
      "one";
  if (const json sent = summary.comm_stats.to_json(); sent != planned["traffic"]["total"])
    return fmt::format("a run sends {}, but the plan says {}{}", sent.dump(), planned["traffic"]["total"].dump(), why);
  // The plan multiplies where iterations are alike.
  const double seconds = planned["seconds_simulated"];
  if (std::abs(summary.seconds_simulated - seconds) > 1e-9 * seconds)
    return fmt::format("a run takes {} simulated seconds, but the plan says {}{}", summary.seconds_simulated, seconds,
                       why);
  const json flops = summary.to_json()["flops"];
  for (const auto& [whose, count] : flops.items())
    if (planned["flops"][whose] != count)
      return fmt::format("a run computes {} FLOPs {}, but the plan says {}{}", count.dump(), whose,
                         planned["flops"][whose].dump(), why);
  const BatchedModel::Memory held = trainer.context().state().memory();
  for (const auto& [name, bytes] : {std::pair{"weights", held.weights},
                                    {"gradients", held.gradients},
                                    {"moments", held.moments},
                                    {"activations", held.activations}})
    if (planned["memory"][name] != bytes)
      return fmt::format("a run holds {} bytes of {}, but the plan says {}: make all batched models in the constructor",
                         bytes, name, planned["memory"][name].dump());
  return "";
}

// ---- Threads and processes ------------------------------------------------------------------------------------------

State state_after(const Settings& settings) {
  Trainer trainer(settings, data_of(settings));
  trainer.fit();
  return state_of(trainer.context());
}

std::string depends_on_threads(const Settings& settings) {
  const State one = state_after(settings);
  for (const int64_t threads : {2, 3}) {
    Settings more = settings;
    more.set_integer("run.threads", threads);
    if (const std::string parts = differing(one, state_after(more)); !parts.empty())
      return fmt::format(
          "{} threads give other bits than one in {}; use the operations of kernels/ops.h, whose results do not depend "
          "on threads, and random numbers of world() or shared_random() alone",
          threads, parts);
  }
  return "";
}

/// Fingerprints of all workers' models at the end of a run, in the server's process.
struct Models : Observer {
  explicit Models(Trainer& trainer) : trainer(trainer) {}
  void on_log(const LogRecord& record) override {
    const World& world = trainer.context().world();
    for (const auto& [name, model] : trainer.context().state().models())
      for (const int64_t worker : world.membership().owners()) {
        if (record.iteration < record.iterations || model->of_server()) break;
        const GeneratorWeights weights = world.fetch(*model, worker);
        if (world.is_server()) hashes.push_back(weights_hash(weights));
      }
  }
  Trainer& trainer;
  std::vector<std::string> hashes;
};

std::string depends_on_processes(const Settings& given) {
  Settings settings = given;
  settings.set_text("run.device", "cpu");  // threads cannot share a GPU as processes do
  const DataSource data = data_of(settings);
  std::vector<std::string> models_of_one;
  const auto run = [&](std::shared_ptr<Communicator> mine, std::vector<std::string>& hashes) {
    Trainer trainer(settings, data, mine);
    const auto models = std::make_shared<Models>(trainer);
    trainer.add_observer(models);
    const Summary summary = trainer.fit();
    if (trainer.context().world().is_server()) hashes = models->hashes;
    return summary;
  };
  const Summary one = run(communicator(), models_of_one);
  const int64_t workers = settings.integer("world.workers");
  for (const int64_t processes : {workers / 2 + 1, workers + 1}) {
    Summary several;
    std::vector<std::string> models;
    try {
      run_as_processes(static_cast<int>(processes), [&](std::shared_ptr<Communicator> mine) {
        const Summary summary = run(mine, models);
        if (mine->rank() == 0) several = summary;
      });
    } catch (const Error& error) {
      return fmt::format("in {} processes: {}", processes, error.what());
    }
    const char* what = several.weights_hash != one.weights_hash ? "other weights"
                       : models != models_of_one                ? "other weights of some workers' models"
                       : several.comm_stats.entries() != one.comm_stats.entries() ? "other messages"
                       : several.seconds_simulated != one.seconds_simulated       ? "other simulated seconds"
                                                                                  : nullptr;
    if (what)
      return fmt::format(
          "{} processes give {} than one; each process holds only the models of its own workers, "
          "world().membership().local_workers(), so "
          "that everything that passes between participants has to go through world()",
          processes, what);
  }
  return "";
}

// ---- Continued from checkpoints -------------------------------------------------------------------------------------

class TemporaryFolder {
 public:
  TemporaryFolder() {
    path_ = (std::filesystem::temp_directory_path() / "agon-check-XXXXXX").string();
    if (!mkdtemp(path_.data())) fail(ErrorCode::kRun, "no folder can be made: {}", path_);
  }
  ~TemporaryFolder() {
    std::error_code ignored;
    std::filesystem::remove_all(path_, ignored);
  }
  const std::string& path() const { return path_; }

 private:
  std::string path_;
};

/// Keeps the state after each iteration, and ends a run after `last`.
struct Witness : Observer {
  explicit Witness(Trainer& trainer, int64_t last = INT64_MAX) : trainer(trainer), last(last) {}
  void on_log(const LogRecord& record) override {
    states[record.iteration] = state_of(trainer.context());
    stop = record.iteration >= last;
  }
  Trainer& trainer;
  const int64_t last;
  std::map<int64_t, State> states;
  std::atomic<bool> stop{false};
};

/// Every iteration is made once more by a new instance that knows only the checkpoint before it.
std::string forgets(const Settings& given) {
  Settings settings = given;
  settings.set_integer("run.log_every", 1);
  settings.set_integer("run.checkpoint_every", 1);
  settings.set_integer("run.keep_checkpoints", settings.integer("run.iterations"));
  const TemporaryFolder folder;
  const DataSource data = data_of(settings);
  Trainer whole(settings, data);
  whole.set_checkpoint_folder(folder.path());
  const auto all = std::make_shared<Witness>(whole);
  whole.add_observer(all);
  whole.fit();
  for (const std::string& checkpoint : list_checkpoints(folder.path())) {
    Trainer next(settings, data);
    next.resume_from(checkpoint);
    const int64_t made = next.iteration();
    if (made >= settings.integer("run.iterations")) break;
    const auto one = std::make_shared<Witness>(next, made + 1);
    next.add_observer(one);
    next.fit(one->stop);
    if (const std::string parts = differing(all->states[made + 1], one->states[made + 1]); !parts.empty())
      return fmt::format(
          "iteration {} gives other bits in {} when a new instance makes it from the checkpoint of iteration {}; the "
          "algorithm keeps something from one iteration to the next that the checkpoint lacks: announce members and "
          "buffers in the constructor with stage.state().add(\"name\", member)",
          made + 1, parts, made);
  }
  return "";
}

// ---- All of it ------------------------------------------------------------------------------------------------------

/// On points and on labeled images.
template <std::string (*finding)(const Settings&)>
std::string on_both(const Assignments& given) {
  const bool penalized = std::any_of(given.begin(), given.end(), [](const std::string& assignment) {
    return assignment.starts_with("discriminator.penalty=") && !assignment.ends_with("none");
  });
  std::string strokes = kSmallStrokes;
  if (penalized)
    strokes = std::regex_replace(strokes, std::regex("\\{layer = \"minibatch[^}]*\\}, "), "");  // is not for it
  for (const std::string& toml : {kSmallRing, strokes}) {
    Assignments trial = soon(small_run(toml, given));
    const int64_t period = period_of(small_run(toml, given, trial));
    trial.push_back(fmt::format("run.iterations={}", toml == kSmallRing ? 3 * period : period + 2));
    if (const std::string found = finding(small_run(toml, given, trial)); !found.empty()) return found;
  }
  return "";
}

std::string fails_with_faults(const Assignments& given) {
  Assignments trial = soon(small_run(kSmallRing, given));
  if (small_run(kSmallRing, given).integer("world.workers") < 2) return "";
  const int64_t period = period_of(small_run(kSmallRing, given, trial));
  trial.insert(trial.end(),
               {fmt::format("run.iterations={}", 3 * period), fmt::format("world.crash=[\"{}:1\"]", period),
                fmt::format("world.join=[\"{}:1\"]", 2 * period)});
  const Settings settings = small_run(kSmallRing, given, trial);
  for (const auto finding : {differs_from_plan, depends_on_processes, forgets})
    if (const std::string found = finding(settings); !found.empty())
      return fmt::format("with worker 1 lost after iteration {} and back after iteration {}, {}", period, 2 * period,
                         found);
  return "";
}

/// Small GANs circle around the ring, so that the last iteration says little: any evaluation may reach the goal.
struct Goal : Observer {
  std::atomic<bool> reached{false};
  std::string best;
  int64_t max = -1;
  void on_evaluate(int64_t, double, const Scores& scores) override {
    if (scores.modes.value_or(0) > max) max = *scores.modes, best = scores.text();
    if (scores.modes.value_or(0) >= 7 && scores.high_quality.value_or(0) >= 0.2) reached = true;
  }
};

std::string does_not_learn(const Assignments& given) {
  const std::string ring = R"(
    run       = {evaluate_every = 250, sample_every = 0, checkpoint_every = 0, iterations = 6000, threads = 1}
    world     = {workers = 3}
    data      = {path = "ring"}
    gan       = {latent_dim = 8, conditional = "no"}
    generator = {layers = ["dense 64", "relu", "dense 64", "relu", "dense 2"], learning_rate = 1e-3}
    discriminator.layers = ["dense 64", "leaky_relu 0.2", "dense 64", "leaky_relu 0.2", "dense heads"]
    discriminator.learning_rate = 1e-3
    score     = {samples = 1000}
    algorithm = {batch_size = 64}
  )";
  const Settings settings = small_run(ring, given);
  Trainer trainer(settings, data_of(settings, 6000));
  const auto goal = std::make_shared<Goal>();
  trainer.add_observer(goal);
  const Summary summary = trainer.fit(goal->reached);
  if (goal->reached) return "";
  return fmt::format(
      "after {} iterations it has not generated seven of the ring's eight Gaussians; the best evaluation was {}",
      summary.iterations, goal->best);
}

}  // namespace

std::string Requirement::finding(const std::vector<std::string>& settings) const {
  const TemporaryFolder place;  // if there is none, that is not the algorithm's fault
  try {
    return find(settings);
  } catch (const std::exception& error) {
    return error.what();
  }
}

const std::vector<Requirement>& requirements() {
  static const std::vector<Requirement> list = {
      {"plan", "messages, FLOPs, memory and simulated time are those of agon plan", on_both<differs_from_plan>},
      {"threads", "the same bits on any number of threads", on_both<depends_on_threads>},
      {"processes", "the same bits in any number of processes", on_both<depends_on_processes>},
      {"checkpoints", "every iteration can be continued from the checkpoint before it", on_both<forgets>},
      {"faults", "all this with a worker that is lost and joins again", fails_with_faults},
      {"learning", "it learns the ring", does_not_learn}};
  return list;
}

}  // namespace agon
