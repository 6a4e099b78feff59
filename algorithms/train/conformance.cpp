#include "algorithms/train/conformance.h"

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <map>
#include <nlohmann/json.hpp>

#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "algorithms/train/worker_data.h"
#include "datasets/sites.h"
#include "datasets/synthetic/synthetic.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/threads.h"
#include "engine/config/assignments.h"
#include "engine/distributed/replicas.h"
#include "engine/distributed/training_loop.h"
#include "engine/io/checksum.h"
#include "engine/text.h"

namespace agon {
namespace {

using nlohmann::json;
using Assignments = std::vector<std::string>;

DataSource data_of(const Settings& settings, int64_t count = 200) {
  return synthesize(config_of(settings).data.path, {.count = count, .test_count = 100, .seed = 1});
}

/// Returns the settings of a small run. Later sources win: `toml`, the algorithm's check_overrides, `trial`,
/// `overrides`.
Settings small_run(const std::string& toml, const Assignments& overrides, const Assignments& trial = {}) {
  const Settings named = resolve_settings(toml, "agon check", overrides);
  const AlgorithmKind& kind = algorithm_of(named);
  Assignments assignments = kind.check_overrides;
  assignments.insert(assignments.end(), trial.begin(), trial.end());
  assignments.insert(assignments.end(), overrides.begin(), overrides.end());
  return resolve_settings(toml, "agon check", assignments);
}

/// Returns the overrides that make the algorithm's periodic actions happen within a few iterations.
Assignments short_periods(const Settings& settings) {
  Assignments list = {"run.evaluate_every=0"};
  for (const Settings::Option& option : algorithm_of(settings).options)
    if (!option.trial_value.empty()) list.push_back(option.key + "=" + option.trial_value);
  return list;
}

/// The longest period of a periodic action that the checks cover, in iterations.
constexpr int64_t kLongestPeriod = 200;

/// Returns the number of iterations that covers all of the algorithm's periodic actions, at least 4.
int64_t period_of(Settings settings, const DataSource& data) {
  settings.set_integer("run.iterations", kLongestPeriod);  // for its schedules
  const int64_t period = dry_run(settings, shape_of(data), kLongestPeriod);
  if (period > kLongestPeriod)
    fail(ErrorCode::kUsage,
         "the program has an action with a period of {} iterations, expected at most {} in a check; make the period a "
         "key, and shorten it with --set, or in AlgorithmKind::check_overrides: {{\"algorithm.my_interval=10\"}}",
         period, kLongestPeriod);
  return std::max<int64_t>(4, period);
}
int64_t period_of(const Settings& settings) { return period_of(settings, data_of(settings)); }

/// Maps the name of each registered piece of state to its hash.
using StateHashes = std::map<std::string, uint64_t>;
/// Returns a hash of everything that a checkpoint must restore: each model with its optimizer, the per-worker buffers,
/// the other registered values, and the cost trace.
StateHashes hash_state(TrainContext& context) {
  StateHashes parts;
  const auto add = [&](const std::string& name, const float* values, int64_t count) {
    const std::vector<float> host = to_host(*context.device(), values, count);
    Checksum sum;
    sum.add(&parts[name], sizeof(uint64_t));
    sum.add(host.data(), host.size() * sizeof(float));
    parts[name] = sum.value();
  };
  for (const auto& [name, model] : context.state().models()) {
    for (const BatchedModel::Arena& arena : model->arenas())
      for (int64_t r = 0; r < model->replicas(); ++r) add(name, arena.rows.at(r), arena.count);
    if (!model->trains()) continue;
    const std::vector<float> rates = model->optimizer().learning_rates();
    const std::vector<int32_t> steps = model->optimizer().step_counts();
    const auto count = static_cast<size_t>(model->replicas());
    parts[name] ^= checksum64(rates.data(), count * sizeof(float)) ^ checksum64(steps.data(), count * sizeof(int32_t));
  }
  for (const auto& rows : context.state().rows())
    add(rows.name, rows.values.data, std::ssize(context.membership().local_workers()) * rows.count());
  const json values = context.state().values();
  for (const auto& [name, value] : values.items()) {
    const std::string text = json_text(value);
    parts[name] = checksum64(text.data(), text.size());
  }
  const std::string trace = json_text(context.trace().to_json());
  parts["messages and simulated time"] = checksum64(trace.data(), trace.size());
  return parts;
}

/// Lists the names whose hashes differ: "discriminators" and "generator".
std::string differing_names(const StateHashes& a, const StateHashes& b) {
  std::vector<std::string> names;
  for (const auto& [name, sum] : a)
    if (const auto other = b.find(name); other == b.end() || other->second != sum) names.push_back('"' + name + '"');
  return format_list(names);
}

// ---- Agreement with the plan ----------------------------------------------------------------------------------------

/// Checks that plan() predicts the same traffic for a long run whether or not it skips the iterations that look
/// identical. Returns "" or an error message.
std::string check_plan_skipping(const Settings& settings, const DataSource& data) {
  Settings longer = settings;
  constexpr int64_t kMany = 10 * kLongestPeriod + 1;
  longer.set_integer("run.iterations", kMany);
  const json skipping = plan(longer, shape_of(data));
  const json complete = plan(longer, shape_of(data), /*every_iteration=*/true);
  if (skipping["traffic"]["total"] != complete["traffic"]["total"] && !skipping.contains("extrapolated"))
    return fmt::format(
        "agon plan predicts that {} iterations send {}, but they send {}; the plan skips iterations that look "
        "identical, so use world.every(K) for an action every K iterations, and call trace().mark_change_at(K) "
        "before "
        "a change at iteration K",
        kMany, json_text(skipping["traffic"]["total"]), json_text(complete["traffic"]["total"]));
  return "";
}

/// Checks that the traffic, simulated time, FLOPs and memory of a real run equal the prediction of plan(). Returns ""
/// if they do, and otherwise a message for the algorithm's author.
std::string check_plan(const Settings& settings, const DataSource& data) {
  if (const std::string found = check_plan_skipping(settings, data); !found.empty()) return found;
  const json planned = plan(settings, shape_of(data));
  Trainer trainer(settings, data);
  const Summary summary = trainer.fit();
  if (planned.contains("steered")) return "";  // The plan says that it is only an estimate.
  const char* const why =
      "; computation and traffic may depend on the settings, the iteration, rng().shared_random(), and values that "
      "item() or to_host() return in iterate(); after a random choice, call "
      "trace().mark_change_at(world.iteration() + 1) so that the plan does not skip the next iteration";
  if (const json sent = summary.comm_stats.to_json(); sent != planned["traffic"]["total"])
    return fmt::format("a run sends {}, but the plan says {}{}", json_text(sent),
                       json_text(planned["traffic"]["total"]), why);
  // The plan multiplies identical iterations, which rounds differently.
  const double seconds = planned["seconds_simulated"];
  if (std::abs(summary.seconds_simulated - seconds) > 1e-9 * seconds)
    return fmt::format("a run takes {} simulated seconds, but the plan says {}{}", summary.seconds_simulated, seconds,
                       why);
  const json flops = summary.to_json()["flops"];
  for (const auto& [name, count] : flops.items())
    if (planned["flops"][name] != count)
      return fmt::format("a run computes {} FLOPs ({}), but the plan says {}{}", json_text(count), name,
                         json_text(planned["flops"][name]), why);
  const BatchedModel::Memory allocated = trainer.context().state().memory();
  for (const auto& [name, bytes] : {std::pair{"weights", allocated.weights},
                                    {"gradients", allocated.gradients},
                                    {"moments", allocated.moments},
                                    {"activations", allocated.activations}})
    if (planned["memory"][name] != bytes)
      return fmt::format(
          "a run allocates {} bytes of {}, but the plan says {}; create all models in the algorithm's constructor",
          bytes, name, json_text(planned["memory"][name]));
  return "";
}

// ---- Threads and processes ------------------------------------------------------------------------------------------

StateHashes state_after(const Settings& settings, const DataSource& data) {
  Trainer trainer(settings, data);
  trainer.fit();
  return hash_state(trainer.context());
}

/// Checks that runs with 2 and 3 threads end in the same state as a run with one. Returns "" or an error message.
std::string check_threads(const Settings& settings, const DataSource& data) {
  const StateHashes single_threaded = state_after(settings, data);
  for (const int64_t threads : {2, 3}) {
    Settings threaded = settings;
    threaded.set_integer("run.threads", threads);
    if (const std::string parts = differing_names(single_threaded, state_after(threaded, data)); !parts.empty())
      return fmt::format(
          "the results with {} threads and with one differ in {}; use only the operations of kernels/ops.h, which are "
          "deterministic, and random numbers from rng()",
          threads, parts);
  }
  return "";
}

/// Hashes all workers' models on rank 0 at the end of a run.
struct ModelHasher : Observer {
  explicit ModelHasher(Trainer& trainer) : trainer(trainer) {}
  void on_log(const LogRecord& record) override {
    const World& world = trainer.context().world();
    const bool is_last_iteration = record.iteration >= record.iterations;
    if (!is_last_iteration) return;
    for (const auto& [name, model] : trainer.context().state().models()) {
      if (model->on_server()) continue;
      for (const int64_t worker : world.membership().owners()) {
        const GeneratorWeights weights = fetch_model(world, *model, worker);
        if (world.is_server()) hashes.push_back(weights_hash(weights));
      }
    }
  }
  Trainer& trainer;
  std::vector<std::string> hashes;
};

/// Checks that runs with several processes give the same weights, traffic and simulated time as a run with one.
/// Returns "" or an error message.
std::string check_processes(const Settings& base, const DataSource& data) {
  Settings settings = base;
  settings.set_text("run.device", "cpu");  // The ranks are threads here, which cannot share a GPU.
  std::vector<std::string> models_of_single;
  const auto run = [&](const std::shared_ptr<Communicator>& ranks, std::vector<std::string>& hashes) {
    Trainer trainer(settings, data, ranks);
    const auto models = std::make_shared<ModelHasher>(trainer);
    trainer.add_observer(models);
    const Summary summary = trainer.fit();
    if (trainer.context().world().is_server()) hashes = models->hashes;
    return summary;
  };
  const Summary single = run(local_communicator(), models_of_single);
  const int64_t workers = config_of(settings).world.workers;
  // Try about two workers in each process, and then a process for each worker and for the server.
  for (const int64_t processes : {workers / 2 + 1, workers + 1}) {
    Summary several;
    std::vector<std::string> models;
    try {
      run_as_processes(static_cast<int>(processes), [&](const std::shared_ptr<Communicator>& ranks) {
        const Summary summary = run(ranks, models);
        if (ranks->rank() == 0) several = summary;
      });
    } catch (const Error& error) {
      return fmt::format("with {} processes: {}", processes, error.what());
    }
    const char* difference = nullptr;
    if (several.weights_hash != single.weights_hash)
      difference = "the generator's weights";
    else if (models != models_of_single)
      difference = "the workers' weights";
    else if (several.comm_stats.entries() != single.comm_stats.entries())
      difference = "the traffic";
    else if (several.seconds_simulated != single.seconds_simulated)
      difference = "the simulated time";
    if (difference)
      return fmt::format(
          "the results with {} processes and with one differ in {}; a process holds only the models of its own "
          "workers, workers().local_workers(), so all data between participants must go through the World",
          processes, difference);
  }
  return "";
}

// ---- Resuming from checkpoints --------------------------------------------------------------------------------------

class TemporaryFolder {
 public:
  TemporaryFolder() {
    path_ = (std::filesystem::temp_directory_path() / "agon-check-XXXXXX").string();
    if (!mkdtemp(path_.data()))
      fail(ErrorCode::kRun, "cannot create the temporary folder {}; set TMPDIR to a writable folder", path_);
  }
  ~TemporaryFolder() {
    std::error_code ignored;
    std::filesystem::remove_all(path_, ignored);
  }
  const std::string& path() const { return path_; }

 private:
  std::string path_;
};

/// Hashes the state after each iteration, and stops the run after iteration `last`.
struct StateRecorder : Observer {
  explicit StateRecorder(Trainer& trainer, int64_t last = INT64_MAX) : trainer(trainer), last(last) {}
  void on_log(const LogRecord& record) override {
    states[record.iteration] = hash_state(trainer.context());
    stop = record.iteration >= last;
  }
  Trainer& trainer;
  const int64_t last;
  std::map<int64_t, StateHashes> states;
  std::atomic<bool> stop{false};
};

/// Checks that resuming is exact: repeats every iteration in a new Trainer that has loaded only the checkpoint before
/// it, and compares the state with that of an uninterrupted run. Returns "" or an error message.
std::string check_checkpoints(const Settings& base, const DataSource& data) {
  Settings settings = base;
  settings.set_integer("run.log_every", 1);
  settings.set_integer("run.checkpoint_every", 1);
  settings.set_integer("run.keep_checkpoints", iterations_of(settings));
  const TemporaryFolder folder;
  Trainer uninterrupted(settings, data);
  uninterrupted.set_checkpoint_folder(folder.path());
  const auto expected = std::make_shared<StateRecorder>(uninterrupted);
  uninterrupted.add_observer(expected);
  uninterrupted.fit();
  for (const std::string& checkpoint : list_checkpoints(folder.path())) {
    Trainer resumed(settings, data);
    resumed.resume_from(checkpoint);
    const int64_t iteration = resumed.iteration();
    if (iteration >= iterations_of(settings)) break;
    const auto actual = std::make_shared<StateRecorder>(resumed, iteration + 1);
    resumed.add_observer(actual);
    resumed.fit(actual->stop);
    if (const std::string parts = differing_names(expected->states[iteration + 1], actual->states[iteration + 1]);
        !parts.empty())
      return fmt::format(
          "iteration {} differs in {} after resuming from the checkpoint of iteration {}; the algorithm keeps state "
          "between iterations that is not in the checkpoint: keep tensors in a world.register_buffer(), and register "
          "other members in the constructor with context().state().add(\"name\", member)",
          iteration + 1, parts, iteration);
  }
  return "";
}

// ---- The checks -----------------------------------------------------------------------------------------------------

/// Runs a check on unlabeled points and on labeled images.
template <std::string (*check)(const Settings&, const DataSource&)>
std::string on_points_and_images(const Assignments& overrides) {
  for (const std::string& toml : {kSmallRing, kSmallStrokes}) {
    Assignments trial = short_periods(small_run(toml, overrides));
    const int64_t period = period_of(small_run(toml, overrides, trial));
    trial.push_back(fmt::format("run.iterations={}", toml == kSmallRing ? 3 * period : period + 2));
    const Settings settings = small_run(toml, overrides, trial);
    if (const std::string found = check(settings, data_of(settings)); !found.empty()) return found;
  }
  return "";
}

/// Checks that worker 1 has the same own models and buffers after it has rejoined as before it failed, after iteration
/// `failure`. Returns "" or an error message.
std::string check_own_state(const Settings& base, const DataSource& data, int64_t failure) {
  const auto state_at = [&](const Settings& settings, int64_t iteration) {
    Trainer trainer(settings, data);
    while (trainer.iteration() < iteration && trainer.step()) continue;
    return trainer.context().world().loop().own_state.of(1);
  };
  Settings undisturbed = base;
  for (const char* assignment : {"world.crash=[]", "world.join=[]"}) undisturbed.set(assignment);
  const WorkerState before = state_at(undisturbed, failure);
  for (const auto& [name, values] : state_at(base, 2 * failure))
    if (values != before.at(name))
      return fmt::format("its \"{}\", which no collective sends, has changed; leave it alone in reset_workers()", name);
  return "";
}

/// Runs the checks of plan, processes and checkpoints while a worker fails and rejoins.
std::string check_failing_worker(const Settings& base, const DataSource& data) {
  if (config_of(base).world.workers < 2) return "";
  const int64_t period = period_of(base, data);
  Settings settings = base;
  settings.set_integer("run.iterations", 3 * period);
  settings.set(fmt::format("world.crash=[\"{}:1\"]", period));
  settings.set(fmt::format("world.join=[\"{}:1\"]", 2 * period));
  std::string found = check_own_state(settings, data, period);
  for (const auto check : {check_plan, check_processes, check_checkpoints})
    if (found.empty()) found = check(settings, data);
  if (found.empty()) return "";
  return fmt::format("when worker 1 fails after iteration {} and rejoins after iteration {}, {}", period, 2 * period,
                     found);
}

std::string check_faults(const Assignments& overrides) {
  const Settings settings = small_run(kSmallRing, overrides, short_periods(small_run(kSmallRing, overrides)));
  return check_failing_worker(settings, data_of(settings));
}

/// Runs check_worker_data() at sites, the last of which has under 1% of the samples.
std::string check_data(const Assignments& overrides) {
  Settings settings = small_run(kSmallRing, overrides, short_periods(small_run(kSmallRing, overrides)));
  const int64_t workers = config_of(settings).world.workers;
  std::vector<Site> sites;
  for (int64_t n = 0; n < workers; ++n) {
    const int64_t count = n > 0 && n == workers - 1 ? 8 : 300;
    const auto seed = static_cast<uint64_t>(n + 1);
    sites.push_back(make_site(fmt::format("site-{}", n),
                              {synthesize("ring", {.count = count, .test_count = 100, .seed = seed}).train}));
  }
  const DataSource scored = data_of(settings);
  const DataSource data = sites_data_source(std::move(sites), &scored);
  settings.set_integer("run.iterations", period_of(settings, data) + 2);
  return check_worker_data(settings, data);
}

/// Checks a run with the features that the preset `auto` uses: a lazy penalty, EMA, learning rate schedules, a frozen
/// backbone and a teacher. Returns "" or an error message.
std::string check_recipe(const Assignments& overrides) {
  Assignments recipe = short_periods(small_run(kSmallStrokes, overrides));
  const Settings plain = small_run(kSmallStrokes, overrides, recipe);
  const auto head = [](double weight) {
    return fmt::format(R"(gan.terms=[{{term = "hinge", output = "head", weight = {}}}])", weight);
  };
  recipe.insert(
      recipe.end(),
      {fmt::format("run.iterations={}", period_of(plain) + 4), "discriminator.penalty=r1r2",
       "discriminator.penalty_every=2", "generator.ema_decay=0.9", "generator.schedule=linear",
       "discriminator.schedule=linear", "teacher.steps=1", "discriminator.feature_cache=0", head(1),
       "discriminator.backbone_start=0.25",
       R"(discriminator.layers=[{layer = "conv2d", out_channels = 2, kernel_size = 4, stride = 4, frozen = true},
                      {layer = "conv2d", out_channels = 1, kernel_size = 3, name = "head", output = true},
                      {layer = "augment", input = "input"}, "avg_pool2d 4", "flatten", "linear 6", "leaky_relu 0.2",
                      "linear heads", "projection"])"});
  const auto hash_with = [&](const Assignments& changes) {
    Assignments assignments = overrides;
    assignments.insert(assignments.end(), changes.begin(), changes.end());
    const Settings settings = small_run(kSmallStrokes, assignments, recipe);
    return Trainer(settings, data_of(settings)).fit().weights_hash;
  };
  // Turning off any one feature must change the generator, or else the algorithm ignores that feature.
  const std::string baseline_hash = hash_with({"teacher.steps=0"});
  for (const std::string& change :
       Assignments{"discriminator.penalty_weight=0", "generator.ema_decay=0", "generator.schedule=constant",
                   "discriminator.schedule=constant", head(0)})
    if (hash_with({"teacher.steps=0", change}) == baseline_hash)
      return fmt::format("the generator is the same with {}; train with the models and losses of Gan, which follow it",
                         change);
  const Settings settings = small_run(kSmallStrokes, overrides, recipe);
  for (const auto check : {check_plan, check_processes, check_checkpoints})
    if (const std::string found = check(settings, data_of(settings)); !found.empty()) return found;
  return "";
}

/// Checks that the learning rates follow a schedule that a deadline has shortened.
std::string check_deadline(const Assignments& overrides) {
  const Assignments periods = short_periods(small_run(kSmallRing, overrides));
  const int64_t period = period_of(small_run(kSmallRing, overrides, periods));
  // Both runs stop at the same iteration, but their schedules end at different ones.
  const auto weights_with = [&](const std::string& network, int64_t last) {
    Assignments trial = periods;
    trial.insert(trial.end(), {network + ".schedule=linear", fmt::format("run.iterations={}", 100 * period),
                               fmt::format("run.rescheduled=\"1:{}\"", last), "run.log_every=1"});
    const Settings settings = small_run(kSmallRing, overrides, trial);
    Trainer trainer(settings, data_of(settings));
    const auto recorder = std::make_shared<StateRecorder>(trainer, period);
    trainer.add_observer(recorder);
    trainer.fit(recorder->stop);
    std::vector<std::vector<float>> weights;
    for (const auto& [name, model] : trainer.context().state().models())
      for (int64_t r = 0; r < model->replicas(); ++r) weights.push_back(model->replica_weights(r));
    return weights;
  };
  for (const std::string network : {"generator", "discriminator"})
    if (weights_with(network, 2 * period) == weights_with(network, 4 * period))
      return fmt::format(
          "the weights do not depend on where a deadline ends {}.schedule; do not compute learning rates from the "
          "iteration, but pass the peak rate to Model::set_learning_rate()",
          network);
  return "";
}

/// Stops a run at the first evaluation that covers 7 of the ring's 8 modes. Small GANs cycle through the modes, so the
/// last evaluation alone says little.
struct ModeCoverageGoal : Observer {
  std::atomic<bool> reached{false};
  std::string best;
  int64_t most_modes = -1;
  void on_evaluate(int64_t, double, const Scores& scores) override {
    if (scores.modes.value_or(0) > most_modes) {
      most_modes = scores.modes.value_or(0);
      best = scores.text();
    }
    if (scores.modes.value_or(0) >= 7 && scores.high_quality.value_or(0) >= 0.2) reached = true;
  }
};

/// Checks that the algorithm learns the ring dataset, a mixture of 8 Gaussians. Returns "" or an error message.
std::string check_learning(const Assignments& overrides) {
  const std::string ring = R"(
    run       = {evaluate_every = 250, sample_every = 0, checkpoint_every = 0, iterations = 6000, threads = 1}
    world     = {workers = 3}
    data      = {path = "ring"}
    gan       = {latent_dim = 8, conditional = "no"}
    generator = {layers = ["linear 64", "relu", "linear 64", "relu", "linear 2"], learning_rate = 1e-3}
    discriminator.layers = ["linear 64", "leaky_relu 0.2", "linear 64", "leaky_relu 0.2", "linear heads"]
    discriminator.learning_rate = 1e-3
    eval      = {samples = 1000}
    algorithm = {batch_size = 64}
  )";
  const Settings settings = small_run(ring, overrides);
  Trainer trainer(settings, data_of(settings, 6000));
  const auto goal = std::make_shared<ModeCoverageGoal>();
  trainer.add_observer(goal);
  const Summary summary = trainer.fit(goal->reached);
  if (goal->reached) return "";
  return fmt::format(
      "after {} iterations the generator has not covered 7 of the ring's 8 modes; the best evaluation was {}",
      summary.iterations, goal->best);
}

}  // namespace

std::string ConformanceCheck::check(const std::vector<std::string>& settings) const {
  const TemporaryFolder probe;  // Outside the try block: this failure is not the algorithm's fault.
  try {
    return run(settings);
  } catch (const std::exception& error) {
    return error.what();
  }
}

std::string ConformanceCheck::check_program(const Settings& base, const DataSource& data) const {
  const TemporaryFolder probe;  // Throws now if TMPDIR is unusable, which is not the program's fault.
  try {
    Settings settings = complete_settings(base, shape_of(data), *local_communicator());
    for (const Settings::Option& option : algorithm_of(base).options)
      if (!option.trial_value.empty() && !base.is_set(option.key)) settings.set(option.key + "=" + option.trial_value);
    for (const std::string& assignment : algorithm_of(base).check_overrides)
      if (!base.is_set(assigned_key(assignment))) settings.set(assignment);
    for (const char* assignment :
         {"run.threads=1", "run.minutes=0", "run.evaluate_every=0", "run.sample_every=0", "run.checkpoint_every=0"})
      settings.set(assignment);
    settings.set_integer("run.iterations", period_of(settings, data) + 2);
    return run_program(settings, data);
  } catch (const std::exception& error) {
    return error.what();
  }
}

const std::vector<ConformanceCheck>& conformance_checks() {
  static const std::vector<ConformanceCheck> list = {
      {"plan", "traffic, FLOPs, memory and simulated time match agon plan", on_points_and_images<check_plan>,
       check_plan},
      {"threads", "results are bitwise identical with any number of threads", on_points_and_images<check_threads>,
       check_threads},
      {"processes", "results are bitwise identical with any number of processes", on_points_and_images<check_processes>,
       check_processes},
      {"checkpoints", "resuming from any checkpoint is bitwise identical", on_points_and_images<check_checkpoints>,
       check_checkpoints},
      {"faults", "a worker that fails and rejoins keeps its own state, and the checks above still pass", check_faults,
       check_failing_worker},
      {"data", "the data of each worker change the result", check_data, check_worker_data},
      {"recipe", "penalties, EMA, schedules, a frozen backbone and a teacher work, on any processes and after resuming",
       check_recipe},
      {"deadline", "the learning rates follow a schedule that a deadline has shortened", check_deadline},
      {"learning", "the generator learns the ring dataset", check_learning}};
  return list;
}

}  // namespace agon
