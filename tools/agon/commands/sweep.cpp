// agon sweep: a grid of settings and seeds, run one after the other, and what came out.
#include "tools/agon/sweep/sweep.h"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <memory>
#include <optional>

#include "algorithms/presets/presets.h"
#include "algorithms/train/plan.h"
#include "engine/comm/communicator.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/cache_folder.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/common/training.h"
#include "tools/agon/report/costs.h"
#include "tools/agon/report/record.h"

namespace agon::cli {
namespace {

using nlohmann::json;
namespace fs = std::filesystem;

constexpr const char* kGoOn = "the same command goes on";

struct SweepArguments {
  std::string source, data, out;
  std::vector<std::string> assignments, only;
  std::vector<int64_t> seeds;
  bool json = false, quiet = false, plan = false, retry = false;
};

/// A sweep file, or a built-in sweep by name.
Sweep open_sweep(const std::string& name, const std::vector<std::string>& sets, const std::vector<int64_t>& seeds) {
  const bool is_built_in = std::ranges::find(sweep_presets(), name, &Preset::name) != sweep_presets().end();
  const bool is_file = !is_built_in && (fs::path(name).extension() == ".toml" || fs::exists(name));
  if (is_file && !fs::is_regular_file(name)) fail(ErrorCode::kUsage, "there is no sweep file {}", name);
  Sweep sweep = is_file ? read_sweep(read_text(name), name, sets, seeds)
                        : read_sweep(sweep_preset(name).toml, "sweep " + name, sets, seeds);
  sweep.name = fs::path(name).stem().string();
  return sweep;
}

void check_runs(const Sweep& sweep, const std::vector<std::string>& names) {
  for (const std::string& name : names)
    if (std::ranges::find(sweep.runs, name, &SweepRun::name) == sweep.runs.end())
      fail(ErrorCode::kUsage, "{} has no run {}; --plan lists them", sweep.origin, name);
}

/// The data of the runs, which mostly share them: read again only when another set is named.
class SharedData {
 public:
  const DataSource& of(const Settings& settings) {
    if (seed_of(settings) != seed_) data_.reset();
    return like(settings);
  }
  /// The same, but a built-in set may be of another seed.
  const DataSource& like(const Settings& settings) {
    const std::string path = settings.text("data.path") + "\n" + settings.text("data.sites");
    if (!data_ || path != path_) data_ = open_data(settings), path_ = path, seed_ = seed_of(settings);
    return *data_;
  }

 private:
  static int64_t seed_of(const Settings& settings) {
    return is_synthetic(settings.text("data.path")) ? settings.integer("run.seed") : 0;
  }

  std::string path_;
  int64_t seed_ = 0;
  std::optional<DataSource> data_;
};

/// Does something for a run; if that fails, the sentence says for which.
template <class Work>
void for_run(const Sweep& sweep, const SweepRun& run, Work&& work) {
  try {
    work();
  } catch (const Error& error) {
    throw Error(error.code(), fmt::format("run {} of {}: {}", run.name, sweep.origin, error.what()));
  }
}

/// Checks a run as far as that can be done before it starts. A plan does with the shape of the data, or without.
void check_run(const Settings& settings, SharedData& data, bool plan) {
  try {
    check_settings(settings, data.like(settings));
  } catch (const Error& error) {
    if (!plan || error.code() != ErrorCode::kData) throw;
    if (const auto shape = known_shape(settings.text("data.path"))) check_settings(settings, *shape);
  }
}

/// The summary of a run that has ended already; nothing for one that has not.
std::optional<json> finished_summary(const std::string& folder, const Settings& settings) {
  check_summary(folder);
  const FolderState state = folder_state(folder);
  if (state == FolderState::kEmpty) return std::nullopt;
  if (state == FolderState::kForeign)
    fail(ErrorCode::kUsage, "{} holds other things than a run; give the sweep another folder with --out", folder);
  const Settings before = settings_of_run(folder);
  Settings now = settings;  // of sites, the data say how many workers there are
  if (!now.text("data.sites").empty()) now.set_integer("world.workers", before.integer("world.workers"));
  if (before.to_toml() != now.to_toml())
    fail(ErrorCode::kUsage,
         "{} holds a run of other settings than the sweep now asks for; give another folder with --out", folder);
  if (state != FolderState::kFinished) return std::nullopt;
  return read_summary(folder);
}

std::optional<std::string> failure_of(const std::string& folder) {
  return fs::exists(failure_file(folder)) ? std::optional(read_text(failure_file(folder))) : std::nullopt;
}

/// A run, and what has become of it.
struct SweptRun {
  const SweepRun& run;
  std::string folder;
  Settings settings;
  bool asked = true;  ///< false: only its results are, if there are any
  std::optional<json> summary = {};
  std::optional<std::string> failure = {};

  bool to_do() const { return asked && !summary && !failure; }
};

/// What has become of a run before.
void look_up(SweptRun& swept, bool retry) try {
  swept.summary = finished_summary(swept.folder, swept.settings);
  if (!swept.summary && !retry) swept.failure = failure_of(swept.folder);
} catch (const Error&) {
  if (swept.asked) throw;
}

/// Trains what is to do; a run that fails is left behind. False if the sweep is to stop.
bool train_all(const Sweep& sweep, std::vector<SweptRun>& runs, SharedData& data, bool quiet) {
  for (size_t i = 0; i < runs.size(); ++i) {
    SweptRun& swept = runs[i];
    if (!swept.asked) continue;
    if (!quiet)
      print_stderr("run {} of {}: {}{}\n", i + 1, runs.size(), swept.run.name,
                   swept.summary   ? ", done before"
                   : swept.failure ? ", failed before"
                                   : "");
    if (!swept.to_do()) continue;
    bool interrupted = false;
    try {
      for_run(sweep, swept.run, [&] {
        fs::remove(failure_file(swept.folder));
        const bool resumes = folder_state(swept.folder) == FolderState::kUnfinished;
        const Summary result = train_into(swept.folder, swept.settings, data.of(swept.settings), resumes, quiet);
        interrupted = result.interrupted;
        swept.summary = read_summary(swept.folder);
        if (!interrupted) fs::remove_all(RunFolder::checkpoint_folder(swept.folder));  // many would fill the disk
      });
    } catch (const Error& error) {
      const bool disk_is_full = std::ranges::any_of(std::array{ENOSPC, EDQUOT}, [&](int full) {
        return std::string(error.what()).find(std::strerror(full)) != std::string::npos;
      });
      if (error.code() != ErrorCode::kRun || disk_is_full) throw;
      swept.failure = error.what();
      record_failure(swept.folder, *swept.failure);
      if (!quiet) print_stderr("{}\n", *swept.failure);
    }
    if (interrupted) return false;
  }
  return true;
}

/// Says what came out, of earlier runs, too. Throws Error(kRun) if runs failed.
void conclude(Sweep sweep, const std::vector<SweptRun>& runs, const SweepArguments& arguments) {
  std::vector<SweepRun> ended;
  std::vector<json> summaries;
  std::vector<std::string> failures;
  for (const SweptRun& swept : runs) {
    if (!swept.summary && !swept.failure) continue;
    ended.push_back(swept.run);
    const bool recorded = swept.summary && fs::exists(swept.folder + "/metrics.jsonl");
    summaries.push_back(recorded ? with_mean_scores(*swept.summary, read_record(swept.folder).metrics)
                                 : swept.summary.value_or(json()));
    if (swept.failure && swept.asked) failures.push_back(*swept.failure);
  }
  const auto asked = std::ranges::count(runs, true, &SweptRun::asked);
  sweep.runs = std::move(ended);
  const std::vector<SweepPoint> points = sweep_points(sweep, summaries);
  write_results(arguments.out + "/sweep", sweep, points);
  if (!arguments.quiet) print_stderr("written {}/sweep.html, .csv and .tex\n", arguments.out);
  if (arguments.json) {
    fmt::print("{}\n", json_text({{"points", sweep_json(points)}, {"failures", failure_points(sweep, points)}}));
  } else {
    fmt::print("{}", sweep_table(sweep, points));
    for (const auto& messages : {failure_points(sweep, points), verdicts(sweep, points)})
      for (const std::string& message : messages) fmt::print("{}\n", message);
  }
  if (!failures.empty())
    fail(ErrorCode::kRun, "{} of {} runs failed, which --retry goes on with; {}{}", failures.size(), asked,
         failures.size() > 1 ? "the first: " : "", failures.front());
}

/// What would run, and about how long it would train on this machine.
void print_plan(const std::vector<SweptRun>& runs, bool as_json) {
  double seconds = 0, of_point = 0;
  json list = json::array();
  for (size_t i = 0; i < runs.size(); ++i) {
    const SweepRun& run = runs[i].run;
    if (!runs[i].asked) continue;
    if (list.empty() || run.at != runs[i - 1].run.at || !runs[i - 1].asked)
      of_point = training_seconds(plan(runs[i].settings, data_shape(runs[i].settings)), runs[i].settings);
    seconds += of_point;
    list.push_back({{"name", run.name},
                    {"seed", run.seed},
                    {"preset", run.preset},
                    {"settings", run.assignments},
                    {"seconds", of_point}});
    if (!as_json) fmt::print("{}\n", run.name);
  }
  if (as_json)
    fmt::print("{}\n", json_text({{"runs", list}, {"seconds", seconds}}));
  else
    print_stderr("about {} of training on this machine\n", format_duration(seconds));
}

void sweep(SweepArguments arguments) {
  const auto number = [](const char* name) { return std::atoi(env_var(name).c_str()); };
  if (communicator()->size() > 1 || (arguments.only.empty() && (number("RANK") > 0 || number("SLURM_PROCID") > 0)))
    fail(ErrorCode::kUsage,
         "a sweep runs in one process; start others with --only RUN, on as many machines as there are");
  std::vector<std::string> sets = arguments.assignments;
  if (!arguments.data.empty()) sets.push_back("data.path=" + arguments.data);
  const Sweep sweep = open_sweep(arguments.source, sets, arguments.seeds);
  check_runs(sweep, arguments.only);
  if (arguments.out.empty()) arguments.out = "runs/" + sweep.name;

  // Everything is checked before anything runs.
  std::vector<SweptRun> runs;
  for (const SweepRun& run : sweep.runs)
    for_run(sweep, run, [&] {
      const SettingsSource source = settings_source(run.preset);
      SweptRun swept{run, arguments.out + "/" + run.name,
                     resolve_settings(source.text, source.origin, run.assignments, "the sweep"),
                     arguments.only.empty() || std::ranges::count(arguments.only, run.name) > 0};
      locate_data(swept.settings);
      if (!arguments.plan) look_up(swept, arguments.retry);
      runs.push_back(std::move(swept));
    });
  SharedData data;
  for (const SweptRun& swept : runs)
    if (swept.to_do()) for_run(sweep, swept.run, [&] { check_run(swept.settings, data, arguments.plan); });
  if (arguments.plan) return print_plan(runs, arguments.json);
  install_stop_handlers(kGoOn, [] { return true; });  // the runs that have ended
  if (train_all(sweep, runs, data, arguments.quiet)) return conclude(sweep, runs, arguments);
  print_stderr("interrupted with a checkpoint; {}\n", kGoOn);
}

}  // namespace

void add_sweep(CLI::App& program) {
  const auto arguments = std::make_shared<SweepArguments>();
  CLI::App* command = program.add_subcommand("sweep", "The same experiment over a grid of settings and seeds");
  std::string names;
  for (const Preset& preset : sweep_presets()) names += fmt::format("  {:<24}{}\n", preset.name, preset.about);
  command->add_option("FILE.toml|SWEEP", arguments->source, "A sweep file, or a built-in sweep")->required();
  command->add_option("--set", arguments->assignments, "Sets one key of all runs; repeatable")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_plugin_option(*command);
  command->add_option("--data", arguments->data, "The data of all runs")->type_name("PATH|NAME");
  command->add_option("--out", arguments->out, "Folder of the run folders (default: runs/<sweep>)")->type_name("DIR");
  command->add_option("--seeds", arguments->seeds, "In place of the file's, as 4,5")
      ->delimiter(',')
      ->type_name("S,...");
  command->add_option("--only", arguments->only, "Only these runs, as --plan names them")
      ->delimiter(',')
      ->type_name("RUN,...");
  command->add_flag("--plan", arguments->plan, "Only list the runs, and say how long they take here");
  command->add_flag("--retry", arguments->retry, "Go on with runs that failed, from their last checkpoints");
  command->add_flag("--json", arguments->json, "Print means and deviations, or the plan, as the last line of stdout");
  command->add_flag("--quiet", arguments->quiet, "No progress");
  command->footer(
      "Built-in sweeps:\n" + names +
      "A sweep file:\n"
      "  base  = \"md-gan-mnist-mlp\"            or a list of presets\n"
      "  seeds = [1, 2, 3]\n"
      "  set   = {run.iterations = 2000, data.partition = \"skew\"}    what all runs have in common\n"
      "  set_for = {quickstart = {...}}        what those of one base have\n"
      "  grid  = {data.skew = [0, 50, 100], algorithm.kappa = [1, \"log\"]}\n"
      "  plot  = {x = \"data.skew\", score = \"ms\", fails_below = 0.9}\n"
      "A sweep that was stopped or killed goes on when the same command is given again. A run that fails is\n"
      "counted as failed, and not tried again without --retry, or until its folder is removed.\n"
      "Runs that have ended keep their generators, but no checkpoints.\n"
      "A run's scores are the means of its evaluations in the last fifth of its iterations.");
  command->callback([arguments] { sweep(*arguments); });
}

}  // namespace agon::cli
