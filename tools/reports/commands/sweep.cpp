// agon sweep: trains a grid of settings and seeds sequentially, and aggregates the results.
#include "tools/reports/commands/sweep.h"
#include "algorithms/core/data_shape.h"
#include "algorithms/core/options.h"
#include "algorithms/core/rights.h"
#include "algorithms/settings/complete_settings.h"
#include "datasets/convert/convert.h"
#include "engine/checkpoint/checkpoint_files.h"

#include <fmt/ranges.h>
#include <CLI/CLI.hpp>
#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <memory>
#include <optional>
#include <span>

#include "algorithms/core/plugins.h"
#include "algorithms/metrics/evaluation.h"
#include "algorithms/settings/presets.h"
#include "algorithms/settings/upgrade_config.h"
#include "algorithms/train/code_history.h"
#include "algorithms/train/coverage.h"
#include "algorithms/train/plan.h"
#include "engine/comm/communicator.h"
#include "engine/config/assignments.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
#include "kernels/runtime/home_folder.h"
#include "tools/app/costs.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/app/train/train.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/reports/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;
namespace fs = std::filesystem;

constexpr const char* kResumeHint = "run the same command again to resume";

struct SweepArguments {
  std::string source, data, out, rescore;
  std::vector<std::string> assignments, only;
  bool json = false, quiet = false, plan = false, retry = false;
};

/// Reads a built-in sweep or a sweep file.
Sweep open_sweep(const std::string& name, const std::vector<std::string>& sets) {
  const bool is_built_in = std::ranges::find(sweep_presets(), name, &Preset::name) != sweep_presets().end();
  const bool is_file = !is_built_in && (fs::path(name).extension() == ".toml" || fs::exists(name));
  if (is_file && !fs::is_regular_file(name)) fail(ErrorCode::kUsage, "the sweep file {} does not exist", name);
  Sweep sweep =
      is_file ? read_sweep(read_text(name), name, sets) : read_sweep(sweep_preset(name).toml, "sweep " + name, sets);
  sweep.name = fs::path(name).stem().string();
  return sweep;
}

void check_run_names(const Sweep& sweep, const std::vector<std::string>& names) {
  for (const std::string& name : names)
    if (!std::ranges::contains(sweep.runs, name, &SweepRun::name))
      fail(ErrorCode::kUsage, "{} has no run {}; --plan lists them", sweep.origin, name);
}

/// Caches the most recent dataset, because consecutive runs usually share it.
class SharedData {
 public:
  /// Returns the dataset of `settings`. Reloads it if its path, its reading options or a synthetic dataset's seed
  /// differ.
  const DataSource& of(const Settings& settings) {
    if (seed_of(settings) != seed_) data_.reset();
    return with_any_seed(settings);
  }
  /// Works like of(), but accepts a synthetic dataset that was generated from another seed.
  const DataSource& with_any_seed(const Settings& settings) {
    const std::string path = data_cache_key(settings);
    if (!data_ || path != path_) {
      data_ = open_data(settings);
      path_ = path;
      seed_ = seed_of(settings);
    }
    return *data_;
  }

 private:
  static int64_t seed_of(const Settings& settings) {
    return is_synthetic(config_of(settings).data.path) ? config_of(settings).run.seed : 0;
  }

  std::string path_;
  int64_t seed_ = 0;
  std::optional<DataSource> data_;
};

/// Calls `work`, and prefixes any error message with the name of the run.
template <class Work>
void with_run_context(const Sweep& sweep, const SweepRun& run, Work&& work) {
  try {
    work();
  } catch (const DiskFull&) {
    throw;
  } catch (const Error& error) {
    throw Error(error.code(), fmt::format("run {} of {}: {}", run.name, sweep.origin, error.what()));
  }
}

/// Validates the settings of a run against its data. With `plan` (--plan), missing data are not an error: the settings
/// are then checked against known_shape(), if the dataset is a standard one.
void check_run(const Settings& settings, SharedData& data, bool plan, bool is_new) {
  try {
    const DataSource& source = data.with_any_seed(settings);
    const Settings complete = auto_config(settings, shape_of(source));
    check_settings(complete, source);  // Sites determine world.workers.
    if (is_new) check_uses_all_data(settings, complete, shape_of(source));
  } catch (const Error& error) {
    if (!plan || error.code() != ErrorCode::kData) throw;
    if (const auto shape = known_shape(settings)) check_settings(settings, *shape);
  }
}

/// Returns " (KEY is A there, and B here)" for the first key that both settings have with different values, or "".
std::string first_difference(const Settings& there, const Settings& here) {
  for (const Settings::Option& option : there.options())
    if (const std::string& key = option.key; here.has(key) && there.has(key) && there.raw(key) != here.raw(key))
      return fmt::format(" ({} is {} there, and {} here)", key, to_toml(there.raw(key)), to_toml(here.raw(key)));
  return "";
}

/// Returns the summary of the run in `folder` if it has finished, and nullopt otherwise. Throws Error(kUsage) if the
/// folder is not a run folder, or holds a run with other `settings`.
std::optional<json> finished_summary(const std::string& folder, const Settings& settings) {
  check_summary(folder);
  const FolderState state = folder_state(folder);
  if (state == FolderState::kEmpty) return std::nullopt;
  if (state == FolderState::kForeign)
    fail(ErrorCode::kUsage, "{} is not empty and is not a run folder; choose another --out", folder);
  const Settings recorded = settings_of_run(folder);
  Settings expected = settings;  // With data.sites, the data determines the number of workers.
  if (reads_sites(expected)) expected.set_integer("world.workers", config_of(recorded).world.workers);
  if (recorded.to_toml() != expected.to_toml())
    fail(ErrorCode::kUsage,
         "{} contains a run with different settings than the sweep specifies{}; repeat the --data and --set that it "
         "was trained with, or choose another --out",
         folder, first_difference(recorded, expected));
  if (state != FolderState::kFinished) return std::nullopt;
  return read_summary(folder);
}

std::optional<std::string> failure_of(const std::string& folder) {
  return fs::exists(failure_file(folder)) ? std::optional(read_text(failure_file(folder))) : std::nullopt;
}

/// Tracks the state of one run.
struct SweptRun {
  const SweepRun& run;
  std::string folder;
  Settings settings;
  bool selected = true;  ///< False if --only excludes the run; existing results are still reported.
  std::optional<json> summary = {};
  std::optional<std::string> failure = {};
  bool interrupted = false;     ///< A signal has stopped its training.
  bool has_other_code = false;  ///< See has_other_code().

  bool is_pending() const { return selected && !summary && !failure; }
};

/// Returns true if the run's folder holds results of other plugins than the loaded ones, or of unknown ones.
bool has_other_code(const SweptRun& swept) {
  const Folder folder(swept.folder);
  const bool has_outcome = has_results(swept.folder) || fs::exists(failure_file(swept.folder)) ||
                           !Folder(checkpoint_folder(swept.folder)).list(".safetensors").empty();
  return has_outcome && folder.has("config.toml") &&
         code_of_run(folder) != code_hash(config_of(swept.settings).algorithm.name);
}

/// Throws Error(kUsage), which names all of them, if selected `runs` have been trained with other code.
void check_same_code(std::span<const SweptRun> runs) {
  std::vector<std::string> folders;
  for (const SweptRun& swept : runs)
    if (swept.selected && swept.has_other_code) folders.push_back(shell_quote(swept.folder));
  if (folders.empty()) return;
  fail(ErrorCode::kUsage,
       "{} trained with another build of the plugin or program, or with one whose hash was not recorded; choose "
       "another --out, or "
       "discard the old results with: rm -r {}",
       folders.size() == 1 ? "1 run was" : fmt::format("{} runs were", folders.size()), fmt::join(folders, " "));
}

/// Loads the summary or failure that an earlier invocation left in the run's folder. Skips a failure of other code.
void load_previous_result(SweptRun& swept, bool retry) try {
  swept.summary = finished_summary(swept.folder, swept.settings);
  swept.has_other_code = has_other_code(swept);
  if (!swept.summary && !retry && !swept.has_other_code) swept.failure = failure_of(swept.folder);
} catch (const Error&) {
  swept.summary.reset();
  if (swept.selected) throw;
}

/// Trains or resumes one run, and stores the outcome in `swept`.
void train_swept_run(SweptRun& swept, SharedData& data, bool quiet) {
  const DataSource& source = data.of(swept.settings);
  // Another sweep may have used the folder since this one has started, so look at it again, under its lock.
  const bool is_used = folder_state(swept.folder) != FolderState::kEmpty;
  const auto record = is_used ? std::make_shared<RunFolder>(swept.folder, /*resume=*/true) : nullptr;
  load_previous_result(swept, /*retry=*/true);
  check_same_code({&swept, 1});
  if (swept.summary) return;
  fs::remove(failure_file(swept.folder));
  // auto_config() only has world.workers left to fill in, which follows from the sites.
  PreparedRun run{.folder = swept.folder,
                  .settings = auto_config(swept.settings, shape_of(source)),
                  .resumes = is_used,
                  .quiet = quiet};
  run.record = record;
  run.check_folder();
  swept.interrupted = train_into(run, source, terminal()).interrupted;
  swept.summary = read_summary(swept.folder);
  if (!swept.interrupted) fs::remove_all(checkpoint_folder(swept.folder));  // Save disk space.
}

/// Trains all pending runs, and continues after a run fails. Returns false if a signal interrupted the sweep.
bool train_all(const Sweep& sweep, std::vector<SweptRun>& runs, SharedData& data, bool quiet) {
  for (size_t i = 0; i < runs.size(); ++i) {
    SweptRun& swept = runs[i];
    if (!swept.selected) continue;
    const char* remark = "";
    if (swept.summary)
      remark = ", already finished";
    else if (swept.failure)
      remark = ", failed earlier";
    if (!quiet) print_stderr("run {} of {}: {}{}\n", i + 1, runs.size(), swept.run.name, remark);
    if (!swept.is_pending()) continue;
    try {
      with_run_context(sweep, swept.run, [&] { train_swept_run(swept, data, quiet); });
    } catch (const DiskFull&) {  // The run is not to blame.
      throw;
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kRun) throw;
      swept.failure = error.what();
      record_failure(swept.folder, *swept.failure);
      if (!quiet) print_stderr("{}\n", *swept.failure);
    }
    if (swept.interrupted) return false;
  }
  return true;
}

/// Scores the final generators of finished runs with another feature extractor, as their runs would have.
class Rescorer {
 public:
  Rescorer(std::string extractor, SharedData& data) : extractor_(std::move(extractor)), data_(data) {}

  /// Returns the scores as summary.json holds them. Throws Error(kData) if the run has no generator.
  json scores_of(const SweptRun& swept) {
    Settings settings = swept.settings;
    settings.set_text("eval.extractor", extractor_);
    const RunConfig::Run& run = config_of(settings).run;
    const DataSource& data = data_.of(settings);
    std::string key = fmt::format("{}\n{}", data_cache_key(settings), data.train.checksum());
    for (const Settings::Option& option : evaluation_options()) key += json_text(settings.raw(option.key));
    if (!device_) device_ = open_device(run.device, static_cast<int>(run.threads));
    if (key != key_) evaluator_.emplace(device_, settings, data);
    key_ = key;
    Generator generator =
        Generator::open(device_, Folder(swept.folder) / "generator.safetensors", /*with_teacher=*/false);
    generator.set_conditions(detail::conditions_of(data.test ? *data.test : data.train, generator.spec()));
    json scores = evaluator_->evaluate(generator, run.seed, swept.summary->value("iterations", uint64_t{0})).to_json();
    for (const json& name : scores.value("unreliable", json::array())) scores.erase(name.get<std::string>());
    return scores;
  }

 private:
  std::string extractor_;
  SharedData& data_;
  std::shared_ptr<Device> device_;
  std::string key_;  // of the data and the options of evaluator_
  std::optional<Evaluator> evaluator_;
};

/// Returns the path of the sweep's results, without a suffix. Those of --rescore stand beside the others.
std::string results_path(const SweepArguments& arguments) {
  if (arguments.rescore.empty()) return arguments.out + "/sweep";
  return fmt::format("{}/sweep-{}", arguments.out, (fs::path(arguments.rescore) / "").parent_path().stem().string());
}

/// Returns the summary and the curves of a finished run, with its final scores: those of `rescorer` if that is not
/// null, and else the means over its last evaluations.
std::pair<json, Curves> result_of(const SweptRun& swept, Rescorer* rescorer) {
  json summary = *swept.summary;
  if (rescorer) {
    if (summary.value("/scores/generators"_json_pointer, json(1)) != 1)
      print_stderr("{}: scoring only the first of the workers' generators\n", swept.run.name);
    json line = summary["scores"] = rescorer->scores_of(swept);
    line.update({{"kind", "evaluation"}, {"iteration", summary.value("iterations", int64_t{0})}});
    for (const char* cost : kCosts) line[cost] = cost_of(summary, cost).value_or(NAN);
    return {summary, curves_of({line}, summary)};
  }
  if (!Folder(swept.folder).has("metrics.jsonl")) return {summary, {}};
  const std::vector<json> metrics = read_record(swept.folder).metrics;
  return {with_mean_scores(summary, metrics), curves_of(metrics, summary)};
}

/// Writes and prints the results, including those of earlier invocations. Throws Error(kRun) if selected runs failed.
void report_results(Sweep sweep, const std::vector<SweptRun>& runs, SharedData& data, const SweepArguments& arguments) {
  Rescorer rescorer(arguments.rescore, data);
  std::vector<SweepRun> ended;
  std::vector<Curves> curves;
  std::vector<json> summaries;
  std::vector<std::string> failures;
  for (const SweptRun& swept : runs) {
    if (!swept.summary && !swept.failure) continue;
    ended.push_back(swept.run);
    json& summary = summaries.emplace_back();
    Curves& of_run = curves.emplace_back();
    if (swept.summary)
      with_run_context(sweep, swept.run, [&] {
        std::tie(summary, of_run) = result_of(swept, arguments.rescore.empty() ? nullptr : &rescorer);
      });
    if (swept.failure && swept.selected) failures.push_back(*swept.failure);
  }
  const auto selected = std::ranges::count(runs, true, &SweptRun::selected);
  sweep.runs = std::move(ended);
  const std::vector<SweepPoint> points = sweep_points(sweep, summaries);
  const std::string path = results_path(arguments);
  write_results(path, sweep, points);
  const std::string figure = sweep_figure(sweep, points, curves);
  if (!figure.empty())
    write_atomically(path + ".svg", figure);
  else if (fs::remove(path + ".svg"); !sweep.score.empty())
    print_stderr("agon: there is no figure, because no run has the score {}\n", sweep.score);
  if (!arguments.quiet) print_stderr("wrote {}.html, .csv{}\n", path, figure.empty() ? " and .tex" : ", .tex and .svg");
  if (arguments.json) {
    print_stdout("{}\n", json_text({{"points", sweep_json(points)}, {"failures", failure_points(sweep, points)}}));
  } else {
    print_stdout("{}", sweep_table(sweep, points));
    for (const auto& messages :
         {coverage_notes(points), failure_points(sweep, points), significance_notes(sweep, points)})
      for (const std::string& message : messages) print_stdout("{}\n", message);
  }
  if (!failures.empty())
    fail(ErrorCode::kRun, "{} of {} runs failed (use --retry to resume them); {}{}", failures.size(), selected,
         failures.size() > 1 ? "the first: " : "", failures.front());
}

/// Lists the selected runs, and estimates their training time on this machine.
void print_plan(const std::vector<SweptRun>& runs, bool as_json) {
  double seconds = 0;
  double point_seconds = 0;  // for one run; the runs of a grid point differ only in their seed
  json list = json::array();
  for (size_t i = 0; i < runs.size(); ++i) {
    const SweepRun& run = runs[i].run;
    if (!runs[i].selected) continue;
    const bool starts_point = list.empty() || run.at != runs[i - 1].run.at || !runs[i - 1].selected;
    if (starts_point) {
      const DataShape shape = data_shape(runs[i].settings);
      point_seconds = training_seconds(plan(auto_config(runs[i].settings, shape), shape), runs[i].settings);
    }
    seconds += point_seconds;
    list.push_back({{"name", run.name},
                    {"seed", run.seed},
                    {"preset", run.preset},
                    {"settings", run.assignments},
                    {"seconds", point_seconds}});
    if (!as_json) print_stdout("{}\n", run.name);
  }
  if (as_json)
    print_stdout("{}\n", json_text({{"runs", list}, {"seconds", seconds}}));
  else
    print_stderr("about {} of training on this machine\n", format_duration(seconds));
}

/// Throws Error(kUsage) if several processes would train the same runs. A launcher such as srun may start several
/// sweeps, if each one chooses its own runs with --only.
void check_sweep_runs_alone(const SweepArguments& arguments) {
  const auto env_number = [](const char* name) { return std::atoi(env_var(name).c_str()); };
  const bool is_further_task = env_number("RANK") > 0 || env_number("SLURM_PROCID") > 0;
  if (terminal().processes->size() > 1 || (is_further_task && arguments.only.empty()))
    fail(ErrorCode::kUsage,
         "a sweep runs in one process; to use several machines, start one sweep on each with --only RUN");
}

/// Resolves the settings of `run`, and loads its earlier result. `sets` are the user's own overrides.
SweptRun prepare_swept_run(const SweepRun& run, const SweepArguments& arguments, const std::vector<std::string>& sets) {
  const SettingsSource source = settings_source(expand_home(run.preset));
  const std::vector<std::string> assignments =
      applicable_overrides(source.text, source.origin, run.assignments, "the sweep");
  SweptRun swept{.run = run,
                 .folder = Folder(arguments.out) / run.name,
                 .settings = resolve_upgraded(source.text, source.origin, assignments, "the sweep"),
                 .selected = arguments.only.empty() || std::ranges::count(arguments.only, run.name) > 0};
  // Only the user's own --set may allow downloads or file access, because a sweep file is untrusted.
  download_assigned_models(swept.settings, sets);
  if (const std::vector<DataRight> rights = ungranted_rights(swept.settings, sets); !rights.empty())
    fail(ErrorCode::kUsage,
         "only you can let it read files outside the dataset's folder; if you trust it, add --set {}",
         shell_quote(rights.front().assignment));
  locate_data(swept.settings);
  if (needs_auto_config(swept.settings)) {
    if (config_of(swept.settings).run.minutes > 0)
      fail(ErrorCode::kUsage, "run.minutes would give the runs of a sweep unequal budgets; set run.tflop instead");
    swept.settings = auto_config(swept.settings, data_shape(swept.settings));
  }
  if (!arguments.plan) load_previous_result(swept, arguments.retry);
  return swept;
}

/// Throws Error(kUsage) if the sweep sets a key that none of its algorithms has.
void check_keys_apply(const std::vector<SweptRun>& runs) {
  for (const SweptRun& swept : runs)
    for (const std::string& assignment : swept.run.assignments) {
      const std::string key = assigned_key(assignment);
      if (std::ranges::none_of(runs, [&](const SweptRun& other) { return other.settings.has(key); }))
        fail(ErrorCode::kUsage, "{} belongs to none of the sweep's algorithms, and would have no effect; remove it",
             key);
    }
}

/// Implements `agon sweep`: validates all runs, trains those that have not ended yet, and reports the results.
// NOLINTNEXTLINE(performance-unnecessary-value-param): the copy gets the default of --out
void sweep(SweepArguments arguments) {
  check_sweep_runs_alone(arguments);
  std::vector<std::string> sets = arguments.assignments;
  if (!arguments.data.empty()) sets.push_back("data.path=" + arguments.data);
  const Sweep sweep = open_sweep(arguments.source, sets);
  check_run_names(sweep, arguments.only);
  if (arguments.out.empty()) arguments.out = "runs/" + sweep.name;
  const std::string results = results_path(arguments);
  for (const char* suffix : {".csv", ".tex", ".html", ".svg"})  // has() refuses links.
    Folder(arguments.out).has(fs::path(results).filename().string() + suffix);
  std::vector<OutputCheck> checks = check_results_path(results, terminal());
  checks.push_back(check_may_replace(results + ".svg", terminal()));
  download_if_unpinned(arguments.rescore);

  // Validate all runs before training the first one.
  std::vector<SweptRun> runs;
  for (const SweepRun& run : sweep.runs)
    with_run_context(sweep, run, [&] { runs.push_back(prepare_swept_run(run, arguments, sets)); });
  check_keys_apply(runs);
  const bool only_rescores = !arguments.rescore.empty() && std::ranges::none_of(runs, &SweptRun::is_pending);
  if (!only_rescores) {  // Results of two builds must not mix.
    check_same_code(runs);
    for (SweptRun& swept : runs)
      if (swept.has_other_code) swept.summary.reset();
  }
  SharedData data;
  for (const SweptRun& swept : runs)
    if (swept.is_pending())
      with_run_context(sweep, swept.run, [&] {
        const bool is_new = folder_state(swept.folder) == FolderState::kEmpty;
        check_run(swept.settings, data, arguments.plan, is_new);
      });
  if (arguments.plan) return print_plan(runs, arguments.json);
  install_stop_handlers([] { return kResumeHint; }, [] { return true; });  // Finished runs remain valid.
  if (!train_all(sweep, runs, data, arguments.quiet)) {
    print_stderr("interrupted, checkpoint saved; {}\n", kResumeHint);
    throw CLI::RuntimeError(stopped_exit_code());
  }
  report_results(sweep, runs, data, arguments);
}

void add_sweep(CLI::App& program) {
  const auto arguments = std::make_shared<SweepArguments>();
  CLI::App* command = program.add_subcommand("sweep", "Train a grid of settings and seeds, and aggregate the results");
  std::string names;
  for (const Preset& preset : sweep_presets()) names += fmt::format("  {:<27} {}\n", preset.name, preset.about);
  command->add_option("FILE.toml|SWEEP", arguments->source, "A sweep file, or a built-in sweep")->required();
  command->add_option("--set", arguments->assignments, "Override a key in all runs (repeatable)")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_trust_options(*command);
  command->add_option("--data", arguments->data, "Dataset for all runs")->type_name("PATH|NAME");
  command->add_option("--out", arguments->out, "Parent folder of the runs (default: runs/SWEEP)")->type_name("DIR");
  command->add_option("--only", arguments->only, "Train only these runs; --plan lists their names")
      ->delimiter(',')
      ->type_name("RUN,...");
  command
      ->add_option("--rescore", arguments->rescore,
                   "Score the final generators again with this feature extractor, into sweep-NAME.*")
      ->type_name("EXTRACTOR");
  command->add_flag("--plan", arguments->plan, "List the runs and estimate their training time, without training");
  command->add_flag("--retry", arguments->retry, "Resume failed runs from their latest checkpoints");
  command->add_flag("--json", arguments->json, "Print the results or the plan as JSON on the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress");
  add_force_flag(*command);
  command->footer(
      "Built-in sweeps:\n" + names +
      "A sweep file:\n"
      "  base  = \"md-gan-mnist-mlp\"            or a list of presets and programs\n"
      "  seeds = [1, 2, 3]\n"
      "  set   = {run.iterations = 2000, data.partition = \"skew\"}    overrides for all runs\n"
      "  set_for = {quickstart = {...}}        overrides for the runs of one base\n"
      "  grid  = {data.skew = [0, 50, 100], algorithm.kappa = [1, \"log\"]}\n"
      "  plot  = {x = \"data.skew\", score = \"ms\", fails_below = 0.9}\n"
      "          x may also be bytes, flops, seconds_training, seconds_simulated or iteration\n"
      "Run the same command again to resume an interrupted sweep. A failed run is skipped until you pass --retry\n"
      "or delete its folder. Finished runs keep their generators, but not their checkpoints.\n"
      "A run's scores are averaged over the evaluations in the last 20% of its iterations.\n"
      "Examples:\n"
      "  agon sweep my-sweep.toml --plan\n"
      "  agon sweep my-sweep.toml --data mnist/");
  command->callback([arguments] { sweep(*arguments); });
}

const CommandRegistration kSweepCommand("sweep", add_sweep);

}  // namespace
}  // namespace agon::cli
