// Trains from a preset or settings file into a run folder, or resumes a run.
#include "tools/app/train/train.h"

#include <algorithm>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <set>
#include <utility>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/options.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/complete_settings.h"
#include "algorithms/settings/presets.h"
#include "algorithms/settings/upgrade_config.h"
#include "algorithms/train/coverage.h"
#include "algorithms/train/membership_manager.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/run_files.h"
#include "datasets/convert/convert.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/communicator.h"
#include "engine/config/assignments.h"
#include "engine/config/toml.h"
#include "engine/diverged.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/sources.h"
#include "tools/app/train/progress.h"

namespace agon::app {
namespace {

/// Throws Error(kData) if a run's config.toml lacks a key, which would otherwise silently fall back to its default.
void check_config_complete(const Settings& settings, const std::string& text, const std::string& config,
                           const std::vector<std::string>& overrides) {
  const nlohmann::json recorded = parse_toml(text, config);
  const nlohmann::json resolved = parse_toml(settings.to_toml(), config);
  std::vector<std::string> missing;
  for (const auto& [section, keys] : resolved.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      // Programs could not be scored at first, so their stored runs lack these keys.
      const bool is_new_to_programs = !uses_gan(settings) && (section == "eval" || key == "run.evaluate_every");
      if (assigns(overrides, key) || is_added_key(key) || is_new_to_programs) continue;
      if (!recorded.value(section, nlohmann::json::object()).contains(name)) missing.push_back(key);
    }
  if (!missing.empty())
    fail(ErrorCode::kData, "{} lacks {}{}: it is corrupt; restore it, or pass the missing keys with --set", config,
         missing.front(), missing.size() > 1 ? fmt::format(" and {} more keys", missing.size() - 1) : "");
}

/// Returns all overrides as key=value, in rising precedence.
std::vector<std::string> overrides_of(const SettingsArguments& arguments) {
  std::vector<std::string> overrides = arguments.assignments;
  const auto add = [&](const char* key, const auto& value) {
    if (value) overrides.push_back(fmt::format("{}={}", key, *value));
  };
  const auto names_sites = [](const std::string& assignment) {
    const std::string key = assigned_key(assignment);
    return key == "data.sites" || key == "data.site_column" || (key == "data.images" && assignment.contains("{site"));
  };
  overrides.insert(overrides.end(), arguments.reading.begin(), arguments.reading.end());
  if (arguments.workers && std::ranges::any_of(overrides, names_sites))
    fail(ErrorCode::kUsage,
         "--workers does not apply with data.sites, --site-column or {{site}}, where the sites bring the workers; "
         "remove it");
  if (!arguments.data.empty()) overrides.push_back("data.path=" + arguments.data);
  if (!arguments.device.empty()) overrides.push_back("run.device=" + arguments.device);
  add("run.seed", arguments.seed);
  add("run.iterations", arguments.iterations);
  add("run.minutes", arguments.minutes);
  add("world.workers", arguments.workers);
  return overrides;
}

/// Returns the settings that the arguments name or, without any, the defaults.
SettingsSource source_of(const SettingsArguments& arguments) {
  if (!arguments.source.empty()) return settings_source(arguments.source);
  return main_program() ? defaults_of(*main_program()) : settings_source("auto");
}

/// Holds the settings that the arguments name, and their source.
struct NamedSettings {
  SettingsSource source;
  Settings settings;
};

/// Reads the source that the arguments name, and applies their overrides.
NamedSettings read_named_settings(const SettingsArguments& arguments) {
  const SettingsSource source = source_of(arguments);
  Settings settings = settings_of_source(source, overrides_of(arguments));
  locate_data(settings);
  return {source, std::move(settings)};
}

/// Returns true if the user must name a dataset. Only a user's own training program can have a default data.path.
bool lacks_default_data() {
  return !main_program() || resolve_settings("", "the defaults", {}).text("data.path").empty();
}

/// Returns the ways to name what a run trains on, for a message.
const char* ways_to_start() {
  return main_program() ? "--data PATH or a TOML file"
                        : "--data PATH, a preset or a TOML file (agon presets lists them)";
}

/// Adjusts discriminator.backbone_start when a run with the settings `before` is extended.
/// That key is the fraction of the run after which the feature discriminators start to train. In a longer run, the same
/// fraction would come later and switch them off again, so it is scaled down to keep the iteration.
/// Returns false if the new length is unknown until the budget has been converted to iterations; call it again then.
bool keep_backbone_start(Settings& settings, const Settings& before) {
  const RunConfig& new_config = config_of(settings);
  const RunConfig& old_config = config_of(before);
  const double start = old_config.discriminator.backbone_start;
  const bool is_always_or_never = start == 0 || start == 1;
  const bool user_has_changed_it = new_config.discriminator.backbone_start != start;
  if (is_always_or_never || user_has_changed_it) return true;
  const bool has_iterations = new_config.run.iterations.word.empty();  // a number, rather than "auto"
  if (!has_iterations && (new_config.run.tflop == 0 || old_config.run.tflop == 0)) return false;
  const double growth =
      has_iterations ? static_cast<double>(new_config.run.iterations.value) / static_cast<double>(iterations_of(before))
                     : new_config.run.tflop / old_config.run.tflop;
  const int64_t planned = iterations_of(before);
  // A deadline may have shortened the earlier run, so that it ended before its planned iteration.
  const int64_t last_iteration =
      RunSchedule(planned, new_config.run.rescheduled.empty() ? old_config.run.rescheduled : "").last();
  if (const double factor = growth * static_cast<double>(planned) / static_cast<double>(last_iteration); factor > 1)
    settings.set(fmt::format("discriminator.backbone_start={}", start / factor));
  return true;
}

/// Returns the upgraded config.toml of the run in `folder`. Collective, because other ranks may not see rank 0's files.
std::string config_to_resume(const std::string& folder, Communicator& processes) {
  const std::string config = Folder(folder) / "config.toml";
  return upgrade_config(processes.broadcast(processes.rank() == 0 ? read_text(config) : ""), config,
                        ConfigUse::kResume);
}

/// Reads the run in `folder` for resuming. Its settings are its config.toml with the overrides. Collective.
PreparedRun read_resumed_run(const TrainArguments& arguments, const std::string& folder, bool is_served,
                             const Frontend& frontend) {
  const std::string config = Folder(folder) / "config.toml";
  const std::string text = config_to_resume(folder, *frontend.processes);
  PreparedRun run{folder, settings_of_config(text, config, overrides_of(arguments)), /*resumes=*/true, arguments.quiet};
  const Settings& before = run.previous.emplace(settings_of_config(text, config, {}));
  const nlohmann::json algorithm = run.settings.raw("algorithm.name");
  const nlohmann::json recorded = parse_toml(text, config).value("/algorithm/name"_json_pointer, algorithm);
  if (algorithm != recorded)
    fail(ErrorCode::kUsage, "{} was started with algorithm.name = {}; choose another --out to train {}", folder,
         json_text(recorded), json_text(algorithm));
  check_config_complete(run.settings, text, config, overrides_of(arguments));
  run.has_open_backbone_start = !keep_backbone_start(run.settings, before);
  if (run.has_open_backbone_start && is_served)  // Sites agree to the settings before the timing.
    fail(ErrorCode::kUsage, "this budget could switch off the feature discriminators; extend {} with --iterations",
         folder);
  // Compare file names only, because the file may have moved.
  const auto name_of = [](const std::filesystem::path& path) { return (path / "").parent_path().filename(); };
  for (const char* key : {"generator.init_from", "discriminator.init_from"})
    if (name_of(run.settings.text(key)) != name_of(before.text(key)))
      fail(ErrorCode::kUsage, "{} applies only to new runs, but {} has already started; choose another --out", key,
           folder);
  return run;
}

/// Throws Error(kUsage) if the preset or file that the user has `named` selects another algorithm or other networks
/// than the resumed `run` has. `argument` is that name as the user typed it, for the message.
void check_same_networks(const PreparedRun& run, const NamedSettings& named, const std::string& argument) {
  for (const char* key :
       {"algorithm.name", "generator.net", "generator.layers", "discriminator.net", "discriminator.layers"}) {
    const bool is_left_to_auto = needs_auto_config(named.settings) && !named.settings.is_set(key);
    if (!is_left_to_auto && run.settings.raw(key) != named.settings.raw(key))
      fail(ErrorCode::kUsage, "{} was started with {} = {}, but {} sets {}; choose another --out, or resume without {}",
           run.folder, key, json_text(run.settings.raw(key)), named.source.origin, json_text(named.settings.raw(key)),
           argument);
  }
}

/// Prints each key for which a resumed run keeps its own value in `settings`, although the preset or file that the user
/// has `named` sets another one.
void print_kept_settings(const Settings& settings, const NamedSettings& named, const Frontend& frontend) {
  if (needs_auto_config(named.settings)) return;
  // These routinely differ from the preset, because --data or the sites determine them.
  const std::set<std::string> determined_elsewhere = {"data.path", "world.workers", "world.ranks", "world.transport"};
  for (const Settings::Option& option : settings.options()) {
    const std::string& key = option.key;
    if (determined_elsewhere.contains(key)) continue;
    if (named.settings.has(key) && named.settings.raw(key) != settings.raw(key))
      frontend.print("agon: keeping the run's {} = {}, although {} sets {}\n", key, json_text(settings.raw(key)),
                     named.source.origin, json_text(named.settings.raw(key)));
  }
}

/// Prints those of the `assignments` that change the recorded settings of a resumed `run`.
void print_changed_settings(const PreparedRun& run, std::vector<std::string> assignments, const Frontend& frontend) {
  std::erase_if(assignments, [&](const std::string& assignment) {
    const std::string key = assigned_key(assignment);
    return run.previous->has(key) && run.settings.has(key) && run.previous->raw(key) == run.settings.raw(key);
  });
  if (!assignments.empty()) frontend.print("agon: resuming with changed settings: {}\n", format_list(assignments));
}

/// Loads the latest checkpoint. A run that was killed before its first checkpoint starts from scratch.
void resume(Trainer& trainer, const std::string& folder, bool prints, const Frontend& frontend) {
  const int64_t iterations = iterations_of(trainer.settings());
  if (trainer.resume()) {
    if (trainer.iteration() > iterations)
      fail(ErrorCode::kUsage,
           "the run in {} is already at iteration {}, but run.iterations is {}; pass a larger --iterations", folder,
           trainer.iteration(), iterations);
    return;
  }
  if (has_results(folder))
    fail(ErrorCode::kData,
         "cannot resume {0}: it has results but no checkpoint, expected {1}/iteration-*.safetensors; restore the "
         "checkpoint, or start a new run with another --out (sweeps delete the checkpoints of finished runs)",
         folder, checkpoint_folder(folder));
  if (prints) frontend.print("agon: {} has no checkpoint yet; starting from scratch\n", folder);
}

/// Throws Error(kUsage) if `folder` is inside the image folder of `settings`, where its samples would become training
/// data.
void check_outside_dataset(const std::string& folder, const Settings& settings) {
  const std::string data = config_of(settings).data.path;
  std::error_code ignored;
  if (!std::filesystem::is_directory(data, ignored)) return;
  const std::filesystem::path within = std::filesystem::proximate(std::filesystem::absolute(folder), data, ignored);
  const bool is_inside = !within.is_absolute() && *within.begin() != "..";
  if (is_inside && detect_format(data, read_options(settings)).kind == "folder")
    fail(ErrorCode::kUsage,
         "{} is inside the image folder {}, where its samples would become training data; choose another --out", folder,
         data);
}

/// Returns whether the arguments set data.path or data.sites.
bool names_training_data(const TrainArguments& arguments) {
  const std::vector<std::string> overrides = overrides_of(arguments);
  return assigns(overrides, "data.path") || assigns(overrides, "data.sites");
}

/// Returns the run folder for `arguments` that have no --out.
std::string default_folder(const TrainArguments& arguments, const NamedSettings& named) {
  const bool is_run = named.source.origin == (std::filesystem::path(arguments.source) / "config.toml").string();
  if (arguments.resume && is_run) return arguments.source;  // Resume in place.
  return fmt::format("runs/{}-{}", named.source.name, config_of(named.settings).run.seed);
}

/// Prints where the run was written or how to resume it, and says if it collapsed or has left workers out.
void print_outcome(const PreparedRun& run, const Summary& summary, const Frontend& frontend) {
  if (!run.quiet) {
    if (summary.interrupted)
      frontend.print("interrupted, checkpoint saved; {}\n", frontend.resume_hint(run.folder));
    else
      frontend.print("written to {}\n", run.folder);
    if (!summary.interrupted && summary.iterations < summary.planned_iterations)
      frontend.print("stopped after iteration {} of {}, because no worker was left\n", summary.iterations,
                     summary.planned_iterations);
  }
  if (!summary.interrupted && !summary.left_out.empty())
    frontend.print("agon: the result has learned from {} of the {} workers; summary.json lists the others{}\n",
                   summary.workers - std::ssize(summary.left_out), summary.workers,
                   summary.min_iterations > summary.iterations
                       ? fmt::format(". To include them, add --resume --iterations {}", summary.min_iterations)
                       : "");
  if (!summary.collapse.empty()) {
    const std::string best = fallback_generator(run.folder);
    frontend.print("warning: {}{}\n", summary.collapse,
                   best.empty() ? "" : fmt::format("; agon sample, audit and export use the best generator, {}", best));
  }
}

/// Returns the size for the images of `settings`, with its reason, or nullopt if they can keep their own.
std::optional<SizeChoice> size_from_headers(const Settings& settings, const SourceFiles& files,
                                            const Frontend& frontend) {
  auto [shape, median_side] = survey_headers(settings, files, frontend);
  const bool has_mixed_sizes = median_side > 0;
  if (!has_mixed_sizes) return size_for_budget(settings, shape);

  shape.sample.height = shape.sample.width = median_side;
  const SizeChoice choice =
      size_for_budget(settings, shape).value_or(SizeChoice{std::to_string(median_side), "--size chooses another size"});
  return SizeChoice{
      choice.size,
      fmt::format("the images have mixed sizes, and become squares; their median shorter side has {} pixels; {}",
                  median_side, choice.reason)};
}

/// Sets data.size so that the images suit the compute budget (see size_for_budget()), and prints the reason. Does so
/// only if the networks, the iterations and the size are all automatic. Data at sites, in-memory arrays and synthetic
/// data keep their size. Collective: rank 0 decides, and broadcasts the size.
void choose_size(Settings& settings, const SourceFiles& files, const Frontend& frontend, Communicator& processes) {
  const RunConfig& config = config_of(settings);
  const ReadOptions reading = data_options(settings);
  const bool is_all_automatic = is_automatic(settings, "generator") && is_automatic(settings, "discriminator") &&
                                !config.run.iterations.word.empty();
  if (!is_all_automatic || reading.size > 0) return;
  const bool has_sites = !reading.data_dependent;
  if (has_sites || config.data.path == kInMemory || is_synthetic(config.data.path)) return;
  std::optional<SizeChoice> choice;
  if (processes.rank() == 0) choice = size_from_headers(settings, files, frontend);
  if (choice) frontend.print("agon: {}\n", choice->reason);
  if (const std::string size = processes.broadcast(choice ? choice->size : std::string()); !size.empty())
    settings.set_text("data.size", size);
}

/// Opens the data of `run`, after choose_size(), and checks that a new run's folder is outside them. Collective.
DataSource open_sized_data(PreparedRun& run, const Frontend& frontend) {
  const SourceFiles files = data_files(run.settings);
  choose_size(run.settings, files, frontend, *frontend.processes);
  DataSource data = open_data(run.settings, files, frontend);
  run.check_folder();
  return data;
}

/// Returns the final settings of `run`, from what the user has asked for and the description of the data. They are
/// only read from here on. Throws Error(kUsage) if a new run would leave some of the data unused. Collective.
Settings final_settings(const PreparedRun& run, const DataShape& data, Communicator& processes) {
  Settings settings = complete_settings(run.settings, data, processes);
  if (!run.resumes) check_uses_all_data(run.settings, settings, data);
  if (run.has_open_backbone_start) keep_backbone_start(settings, *run.previous);
  return settings;
}

/// Warns about the automatic settings, once in a process, and about an mpirun that cannot survive a failed rank.
void print_start_warnings(const PreparedRun& run, const DataShape& shape, Frontend& frontend) {
  for (const std::string& warning : auto_config_warnings(run.settings, shape))
    if (frontend.warned.insert(warning).second) frontend.print("warning: {}\n", warning);
  const bool lacks_mpi_recovery = frontend.processes->name() == "mpi" && std::getenv("OMPI_COMM_WORLD_SIZE") &&
                                  !std::getenv("OMPI_MCA_orte_enable_recovery");
  if (!run.quiet && lacks_mpi_recovery)
    frontend.print(
        "agon: mpirun will abort the run if a process dies; for fault tolerance, use mpirun --enable-recovery or "
        "agon launch\n");
}

/// Tells the watchdog of stop requests, on destruction, that a stopped run has ended, so that it does not abort the
/// process.
struct StoppedRunGuard {
  static constexpr int64_t kRunHasEnded = -1;  // see Frontend::progress
  Frontend& frontend;
  ~StoppedRunGuard() {
    if (frontend.stop) frontend.progress = kRunHasEnded;
  }
};

constinit MonitoredFit monitored_fit = nullptr;

}  // namespace

PlanResult plan_run(const SettingsArguments& arguments, const Frontend& frontend) {
  if (arguments.source.empty() && overrides_of(arguments).empty() && lacks_default_data())
    fail(ErrorCode::kUsage, "agon plan expects {}", ways_to_start());
  const SettingsSource source = source_of(arguments);
  PreparedRun run{.folder = "", .settings = settings_of_source(source, overrides_of(arguments))};
  const SourceFiles files = data_files(run.settings);
  choose_size(run.settings, files, frontend, *local_communicator());
  const DataShape shape = data_shape(run.settings, files, frontend);
  const Settings settings = final_settings(run, shape, *local_communicator());
  nlohmann::json result = plan(settings, shape);
  const DeviceProperties device = open_device(config_of(settings).run.device, 1)->properties();
  result["memory"].update(plan_memory(settings, shape, device));
  if (const std::string warning = memory_warning(settings, shape, device); !warning.empty())
    frontend.print("warning: {}\n", warning);
  for (const std::string& warning : auto_config_warnings(settings, shape)) frontend.print("warning: {}\n", warning);
  return {settings, result};
}

std::pair<Settings, DataSource> settings_and_data(const SettingsArguments& arguments, const Frontend& frontend) {
  const Settings settings = read_named_settings(arguments).settings;
  return {settings, open_data(settings, frontend)};
}

TrainResult train(const TrainArguments& arguments, Frontend& frontend) {
  // Read the request.
  PreparedRun run = prepare_run(arguments, frontend);
  frontend.on_stoppable(run.folder);

  // Load the data, at a size that suits the budget.
  const DataSource data = open_sized_data(run, frontend);

  // Choose everything that the settings leave open.
  const DataShape shape = shape_of(data);
  run.settings = final_settings(run, shape, *frontend.processes);
  warn_about_memory(run.settings, shape, *frontend.processes);

  // Train. From here on, the settings are only read.
  return train_and_report(run, data, frontend);
}

void PreparedRun::check_folder() const {
  if (!resumes) check_outside_dataset(folder, settings);
}

void PreparedRun::open_folder() {
  check_folder();
  record = std::make_shared<RunFolder>(folder, resumes);
}

PreparedRun prepare_run(const TrainArguments& arguments, const Frontend& frontend, bool is_served) {
  const bool can_start =
      is_served || !arguments.source.empty() || names_training_data(arguments) || !lacks_default_data();
  const bool names_run = arguments.resume && !arguments.out.empty();
  if (!can_start && !names_run)
    fail(ErrorCode::kUsage, "agon train expects {}, or --resume with --out RUN", ways_to_start());
  const bool has_source = !arguments.source.empty();
  std::optional<NamedSettings> named;  // A run that resumes by --out alone needs none.
  if (has_source || !names_run) named = read_named_settings(arguments);
  const std::string folder = arguments.out.empty() ? default_folder(arguments, *named) : arguments.out;

  // Rank 0 checks for an existing run and broadcasts the answer, before any rank starts a new one.
  const bool is_root = frontend.processes->rank() == 0;
  const FolderState state = is_root ? folder_state(folder) : FolderState::kEmpty;
  const bool exists = state == FolderState::kUnfinished || state == FolderState::kFinished;
  const bool resumes = frontend.processes->broadcast(arguments.resume && exists) != 0;
  if (!resumes) {
    if (!can_start)
      fail(ErrorCode::kUsage, "there is no run in {} to resume; pass {} to start one", folder, ways_to_start());
    if (!named) named = read_named_settings(arguments);
    return {folder, std::move(named->settings), /*resumes=*/false, arguments.quiet};
  }

  PreparedRun run = read_resumed_run(arguments, folder, is_served, frontend);
  if (has_source) check_same_networks(run, *named, arguments.source);
  if (is_root && !arguments.quiet) {
    if (has_source) print_kept_settings(run.settings, *named, frontend);
    print_changed_settings(run, arguments.assignments, frontend);
  }
  return run;
}

TrainResult train_and_report(const PreparedRun& run, const DataSource& data, Frontend& frontend) {
  const bool is_root = frontend.processes->rank() == 0;
  TrainResult result{run.folder};
  try {
    result.summary = train_into(run, data, frontend);
  } catch (const ProcessFailure&) {  // Not recorded as a failure, because the run can be resumed.
    throw;
  } catch (const AllWorkersFailed&) {
    throw;
  } catch (const Error& error) {
    if (!is_root || error.code() != ErrorCode::kRun) throw;
    record_failure(run.folder, error.what());
    if (const std::string best = fallback_generator(run.folder); !best.empty())
      fail(ErrorCode::kRun, "{}; the best generator so far is {}", error.what(), best);
    throw;
  }
  if (is_root) print_outcome(run, result.summary, frontend);
  return result;
}

bool register_monitored_fit(MonitoredFit fit) {
  monitored_fit = fit;
  return true;
}

std::string failure_file(const std::string& folder) { return Folder(folder) / "failure.txt"; }

void record_failure(const std::string& folder, const std::string& reason) try {
  if (folder_state(folder) == FolderState::kUnfinished) write_atomically(failure_file(folder), reason);
} catch (const Error&) {  // The run may have failed because the disk is full.
}

Summary train_into(const PreparedRun& run, const DataSource& data, Frontend& frontend) {
  frontend.progress = 0;  // A sweep trains several runs in one process.
  const StoppedRunGuard guard{frontend};
  const DataShape shape = shape_of(data);
  if (!is_complete(run.settings, shape))
    fail(ErrorCode::kUsage, "expected complete settings for the run in {}; call complete_settings() first", run.folder);
  Trainer trainer(run.settings, data, frontend.processes);
  trainer.open_input_files(run.resumes);                 // Fail before the run folder is created.
  const bool is_root = frontend.processes->rank() == 0;  // Only rank 0 writes the run folder.
  const bool prints = is_root && !run.quiet;
  if (is_root) trainer.add_observer(run.record ? run.record : std::make_shared<RunFolder>(run.folder, run.resumes));
  trainer.set_checkpoint_folder(checkpoint_folder(run.folder));
  trainer.set_progress_counter(frontend.progress);
  if (run.resumes) resume(trainer, run.folder, prints, frontend);
  if (is_root) print_start_warnings(run, shape, frontend);
  for (const std::shared_ptr<Observer>& observer : run.observers) trainer.add_observer(observer);
  if (frontend.observer) trainer.add_observer(frontend.observer);
  if (prints) {
    const auto progress = std::make_shared<Progress>(frontend);
    trainer.add_observer(progress);
    trainer.set_extractor_callback(progress->extractor_watch());
  }
  try {
    // monitored_fit keeps status.json up to date, in builds that have agon status. A server has its own monitor.
    const bool needs_monitor = is_root && !run.is_monitored;
    if (needs_monitor && monitored_fit) return monitored_fit(trainer, run.folder, frontend);
    return trainer.fit(frontend.stop);
  } catch (const Diverged&) {
    if (is_root) Folder(run.folder).write(kDivergedFile, "");
    throw;
  }
}

}  // namespace agon::app
