// Trains from a preset or settings file into a run folder, or resumes a run.
#include "tools/app/train/train.h"

#include <algorithm>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/auto/auto_config.h"
#include "algorithms/core/options.h"
#include "algorithms/plan/plan.h"
#include "algorithms/presets/continuation.h"
#include "algorithms/presets/presets.h"
#include "algorithms/train/membership_manager.h"
#include "algorithms/train/speed.h"
#include "datasets/formats/reader.h"
#include "datasets/read_options.h"
#include "engine/comm/communicator.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/sources.h"
#include "tools/app/status/status_monitor.h"
#include "tools/app/summarize/summarize.h"
#include "tools/app/train/progress.h"

namespace agon::app {
namespace {

/// Throws Error(kData) if a run's config.toml lacks a key, which would otherwise silently fall back to its default.
void check_config_complete(const Settings& settings, const std::string& text, const std::string& config,
                           const std::vector<std::string>& overrides) {
  const nlohmann::json recorded = parse_toml(text, config);
  const nlohmann::json all = parse_toml(settings.to_toml(), config);
  std::vector<std::string> missing;
  for (const auto& [section, keys] : all.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      const bool given = std::ranges::any_of(
          overrides, [&](const std::string& assignment) { return assignment.substr(0, assignment.find('=')) == key; });
      if (!given && !recorded.value(section, nlohmann::json::object()).contains(name)) missing.push_back(key);
    }
  if (!missing.empty())
    fail(
        ErrorCode::kData,
        "{} lacks {}{}: it is corrupt or from another version of agon; restore it, or pass the missing keys with --set",
        config, missing.front(), missing.size() > 1 ? fmt::format(" and {} more keys", missing.size() - 1) : "");
}

/// Returns all overrides as key=value, in rising precedence.
std::vector<std::string> overrides_of(const SettingsArguments& arguments) {
  std::vector<std::string> all = arguments.assignments;
  const auto add = [&](const char* key, const auto& value) {
    if (value) all.push_back(fmt::format("{}={}", key, *value));
  };
  const auto names_sites = [](const std::string& assignment) {
    return assignment.starts_with("data.sites") || assignment.starts_with("data.site_column");
  };
  if (arguments.workers && std::ranges::any_of(all, names_sites))
    fail(ErrorCode::kUsage,
         "--workers does not apply with data.sites or --site-column, where the sites bring the workers; remove it");
  all.insert(all.end(), arguments.reading.begin(), arguments.reading.end());
  if (!arguments.data.empty()) all.push_back("data.path=" + arguments.data);
  if (!arguments.device.empty()) all.push_back("run.device=" + arguments.device);
  add("run.seed", arguments.seed);
  add("run.iterations", arguments.iterations);
  add("run.minutes", arguments.minutes);
  add("world.workers", arguments.workers);
  return all;
}

/// Keeps the iteration at which the heads join if a run is extended, which would otherwise switch them off again.
void keep_backbone_start(Settings& settings, const Settings& before) {
  const RunConfig &now = config_of(settings), &then = config_of(before);
  const double start = then.discriminator.backbone_start;
  if (start == 0 || start == 1 || now.discriminator.backbone_start != start) return;
  const double growth = now.run.iterations.word.empty()
                            ? static_cast<double>(now.run.iterations.value) / static_cast<double>(iterations_of(before))
                        : then.run.tflop > 0 ? now.run.tflop / then.run.tflop
                                             : 1;
  if (growth > 1) settings.set(fmt::format("discriminator.backbone_start={}", start / growth));
}

/// Returns the settings for resuming: the run's config.toml (`text`) with the overrides. A preset among the
/// arguments is not applied, but must name the same algorithm and networks.
Settings settings_to_resume(const TrainArguments& arguments, const std::string& folder, const std::string& text,
                            const Frontend& frontend) {
  const std::string config = folder + "/config.toml";
  Settings settings = settings_of_config(text, config, overrides_of(arguments));
  const Settings before = settings_of_config(text, config, {});
  const nlohmann::json algorithm = settings.raw("algorithm.name"),
                       recorded = parse_toml(text, config).value("/algorithm/name"_json_pointer, algorithm);
  if (algorithm != recorded)
    fail(ErrorCode::kUsage, "{} was started with algorithm.name = {}; choose another --out to train {}", folder,
         json_text(recorded), json_text(algorithm));
  check_config_complete(settings, text, config, overrides_of(arguments));
  keep_backbone_start(settings, before);
  // Compare file names only, because the file may have moved.
  const auto name_of = [](const std::filesystem::path& path) { return (path / "").parent_path().filename(); };
  for (const char* key : {"generator.init_from", "discriminator.init_from"})
    if (name_of(settings.text(key)) != name_of(before.text(key)))
      fail(ErrorCode::kUsage, "{} applies only to new runs, but {} has already started; choose another --out", key,
           folder);
  for (const Settings::Option& option : keys_of<ContinuationOptions>())
    if (settings.raw(option.key) != before.raw(option.key))
      fail(ErrorCode::kUsage, "{} is set only by agon serve --continue-from; remove it", option.key);
  if (arguments.source.empty()) return settings;
  const SettingsSource source = settings_source(arguments.source);
  Settings named = resolve_settings(source.text, source.origin, overrides_of(arguments));
  locate_data(named);
  for (const char* key :
       {"algorithm.name", "generator.net", "generator.layers", "discriminator.net", "discriminator.layers"})
    if (settings.raw(key) != named.raw(key) && !(needs_auto_config(named) && !named.is_set(key)))
      fail(ErrorCode::kUsage, "{} was started with {} = {}, but {} sets {}; choose another --out, or resume without {}",
           folder, key, json_text(settings.raw(key)), source.origin, json_text(named.raw(key)), arguments.source);
  if (arguments.quiet || communicator()->rank() != 0 || needs_auto_config(named)) return settings;
  // These routinely differ from the preset, because --data or the sites determine them.
  const std::set<std::string> determined_elsewhere = {"data.path", "world.workers", "world.ranks", "world.transport"};
  for (const Settings::Option& option : settings.options()) {
    const std::string& key = option.key;
    if (determined_elsewhere.contains(key)) continue;
    if (named.has(key) && named.raw(key) != settings.raw(key))
      frontend.print("agon: keeping the run's {} = {}, although {} sets {}\n", key, json_text(settings.raw(key)),
                     source.origin, json_text(named.raw(key)));
  }
  return settings;
}

/// Loads the latest checkpoint. A run that was killed before its first checkpoint starts from scratch.
void resume(Trainer& trainer, const std::string& folder, bool is_logging_rank, const Frontend& frontend) {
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
  if (is_logging_rank) frontend.print("agon: {} has no checkpoint yet; starting from scratch\n", folder);
}

/// Throws Error(kUsage) if `folder` is inside the image folder `data`, where its samples would become training data.
void check_outside_dataset(const std::string& folder, const std::string& data) {
  std::error_code ignored;
  if (!std::filesystem::is_directory(data, ignored) || detect_format(data).kind != "folder") return;
  const std::filesystem::path within = std::filesystem::proximate(std::filesystem::absolute(folder), data, ignored);
  if (!within.is_absolute() && *within.begin() != "..")
    fail(ErrorCode::kUsage,
         "{} is inside the image folder {}, where its samples would become training data; choose another --out", folder,
         data);
}

/// Returns the settings of a new run. One that trains on summaries, which a private run does, defaults to dp-merf.
Settings new_run_settings(SettingsSource source, std::vector<std::string> overrides, bool has_summaries) {
  bool names_algorithm = false;
  for (const TomlText& text : with_bases(source.text, source.origin)) {
    const nlohmann::json table = parse_toml(text.text, text.origin),
                         epsilon = table.value("/privacy/epsilon"_json_pointer, nlohmann::json(0));
    names_algorithm |= table.contains("/algorithm/name"_json_pointer);
    has_summaries |= epsilon.is_number() && epsilon > 0;
  }
  for (const std::string& assignment : overrides)
    has_summaries |= assignment.starts_with("privacy.epsilon") &&
                     parse_double(trimmed(assignment.substr(assignment.find('=') + 1))) > 0;
  if (has_summaries && !names_algorithm) overrides.insert(overrides.begin(), "algorithm.name=dp-merf");
  // A request names no networks.
  if (has_summaries && !has_preset(source.name) && !parse_toml(source.text, source.origin).contains("extends"))
    source.text.insert(0, "extends = \"auto\"\n");
  Settings settings = resolve_settings(source.text, source.origin, overrides);
  if (const AlgorithmKind& algorithm = algorithm_of(settings);
      (has_summaries || is_private(settings)) && !algorithm.fits_summaries)
    fail(ErrorCode::kUsage,
         "a private run trains dp-merf on a summary of the data, but algorithm.name is {}; leave out the preset or "
         "that key",
         algorithm.name);
  return settings;
}

/// Finds the summaries of a run: those that it has kept, or else new ones, which it keeps when it begins.
class SummarySource final : public Observer {
 public:
  SummarySource(const TrainArguments& arguments, const Frontend& frontend)
      : arguments_(arguments), frontend_(frontend) {}

  /// Returns the data of the run. After this, the real data are closed, and nothing opens them again.
  DataSource open(Settings& settings, bool resumes) {
    if (communicator()->size() > 1)
      fail(ErrorCode::kUsage, "training on summaries takes one process; run agon train alone");
    if (arguments_.workers && arguments_.workers != 1)
      frontend_.print("agon: --workers has no effect, because a private run has one summary for each site\n");
    const std::vector<DataSummary> kept = kept_summaries(arguments_.out, settings, frontend_);
    if (!arguments_.summaries.empty())
      new_ = screen_summaries(arguments_.summaries, arguments_.authority,
                              kept.empty() ? settings : Request::default_settings(), frontend_);
    if (!kept.empty()) {
      if (!new_.empty() &&
          !std::ranges::is_permutation(std::exchange(new_, {}), kept, {}, &DataSummary::digest, &DataSummary::digest))
        fail(ErrorCode::kUsage,
             "{} was started with other summaries; train on these with another --out and without --resume, which costs "
             "no epsilon",
             arguments_.out);
      return summaries_data_source(kept, settings, frontend_);
    }
    if (resumes && std::filesystem::exists(checkpoint_folder(arguments_.out)))
      fail(ErrorCode::kData,
           "{} is missing; restore it, because the weights come from those summaries, and a new one would spend "
           "epsilon again",
           summary_folder(arguments_.out));
    if (new_.empty()) new_ = summarize_run_data(settings, arguments_.quiet, frontend_);
    return summaries_data_source(new_, settings, frontend_);
  }
  void on_train_begin(const Trainer&) override {
    if (!new_.empty()) keep_summaries(std::exchange(new_, {}), arguments_.out);
  }

 private:
  const TrainArguments& arguments_;
  const Frontend& frontend_;
  std::vector<DataSummary> new_;
};

}  // namespace

PlanResult plan_run(const SettingsArguments& arguments, const Frontend& frontend) {
  if (arguments.source.empty() && overrides_of(arguments).empty())
    fail(ErrorCode::kUsage, "agon plan expects --data PATH, a preset or a TOML file (agon presets lists them)");
  const SettingsSource source = settings_source(arguments.source.empty() ? "auto" : arguments.source);
  Settings settings = new_run_settings(source, overrides_of(arguments), /*has_summaries=*/false);
  std::optional<DataSource> summarized;
  if (is_private(settings))  // Its cost does not depend on the data.
    summarized =
        summaries_data_source({{.request = request_of_run(settings, frontend), .site = "data"}}, settings, frontend);
  const DataShape shape = summarized ? shape_of(*summarized) : data_shape(settings, frontend);
  settings = complete_settings(settings, shape, *local_communicator());
  nlohmann::json result = plan(settings, shape);
  if (summarized) result["privacy"] = parse_json(summarized->guarantee);
  const DeviceProperties device = open_device(config_of(settings).run.device, 1)->properties();
  const nlohmann::json memory = plan_memory(settings, shape, device);
  result["memory"].update(memory);
  if (const std::string warning = memory_warning(settings, memory, device); !warning.empty())
    frontend.print("warning: {}\n", warning);
  for (const std::string& warning : auto_config_warnings(settings, shape)) frontend.print("warning: {}\n", warning);
  return {settings, result};
}

TrainResult train(TrainArguments arguments, Frontend& frontend, const DataProvider& provide_data,
                  std::shared_ptr<Observer> observer, std::shared_ptr<StatusMonitor> monitor) {
  const auto is_data = [](const std::string& key) {
    return key.starts_with("data.path") || key.starts_with("data.sites");
  };
  if (const auto& [ca, crl] = arguments.authority;
      (arguments.summaries.empty() && !ca.empty()) || (ca.empty() && !crl.empty()))
    fail(ErrorCode::kUsage, "--ca applies only to --summaries, and --crl only with --ca; remove it");
  if (!arguments.summaries.empty() && std::ranges::any_of(overrides_of(arguments), is_data))
    fail(ErrorCode::kUsage, "a run on --summaries reads no data; remove --data, and score it later with agon eval");
  const bool can_start = !arguments.source.empty() || !arguments.summaries.empty() || provide_data ||
                         std::ranges::any_of(overrides_of(arguments), is_data);
  if (!can_start && !(arguments.resume && !arguments.out.empty()))
    fail(ErrorCode::kUsage,
         "agon train expects --data PATH, a preset or a TOML file (agon presets lists them), --summaries, or --resume "
         "with --out RUN");

  const auto fresh = [&] {
    const SettingsSource source = settings_source(arguments.source.empty() ? "auto" : arguments.source);
    Settings settings = provide_data ? resolve_settings(source.text, source.origin, overrides_of(arguments))
                                     : new_run_settings(source, overrides_of(arguments), !arguments.summaries.empty());
    locate_data(settings);
    // Copied settings may go with other initial weights, so only --continue-from may vouch for those.
    if (!settings.get<ContinuationOptions>().run.empty()) settings.set_text("run.continues", "");
    if (!arguments.out.empty()) return settings;
    const bool is_run = source.origin == (std::filesystem::path(arguments.source) / "config.toml").string();
    arguments.out = arguments.resume && is_run  // Resume in place.
                        ? arguments.source
                        : fmt::format("runs/{}-{}", source.name, config_of(settings).run.seed);
    return settings;
  };
  Settings settings = arguments.source.empty() && arguments.resume && !arguments.out.empty() ? Settings() : fresh();
  // Rank 0 checks for an existing run and broadcasts the answer, before any rank starts a new one.
  const std::shared_ptr<Communicator> processes = communicator();
  const bool is_root = processes->rank() == 0;
  const FolderState state = is_root ? folder_state(arguments.out) : FolderState::kEmpty;
  const bool exists = state == FolderState::kUnfinished || state == FolderState::kFinished;
  const bool resumes = processes->broadcast(arguments.resume && exists) != 0;
  if (resumes) {
    // Other ranks may not share rank 0's file system.
    const std::string text = is_root ? read_text(arguments.out + "/config.toml") : "";
    settings = settings_to_resume(arguments, arguments.out, processes->broadcast(text), frontend);
  } else if (!can_start) {
    fail(ErrorCode::kUsage, "there is no run in {} to resume; pass --data, a preset or a TOML file to start one",
         arguments.out);
  } else if (settings.options().empty()) {
    settings = fresh();
  }

  if (resumes && is_root && !arguments.quiet) {
    const Settings before = settings_of_run(arguments.out);
    std::vector<std::string> changes = arguments.assignments;
    std::erase_if(changes, [&](const std::string& assignment) {
      const std::string key = trimmed(assignment.substr(0, assignment.find('=')));
      return before.has(key) && settings.has(key) && before.raw(key) == settings.raw(key);
    });
    if (!changes.empty()) frontend.print("agon: resuming with changed settings: {}\n", format_list(changes));
  }
  std::optional<DataSource> data;
  std::shared_ptr<RunFolder> record;
  if (provide_data) {  // Open the run folder first, so that a bad --out fails before sites connect.
    if (!resumes) check_outside_dataset(arguments.out, config_of(settings).data.path);
    record = std::make_shared<RunFolder>(arguments.out, resumes);
    data = provide_data(settings, resumes, *record);
  } else if (!arguments.summaries.empty() || is_private(settings) ||
             (resumes && std::filesystem::exists(summary_folder(arguments.out)))) {
    if (state != FolderState::kEmpty) record = std::make_shared<RunFolder>(arguments.out, resumes);  // may refuse it
    const auto source = std::make_shared<SummarySource>(arguments, frontend);
    data = source->open(settings, resumes);
    if (const auto& privacy = config_of(settings).privacy; !data->guarantee.empty() && !arguments.quiet)
      frontend.print("privacy: epsilon {:g} per {}, delta {:g}\n", privacy.epsilon,
                     privacy.unit.empty() ? "image or group" : privacy.unit, privacy.delta);
    observer = source;
  }
  frontend.on_stoppable(arguments.out);
  const Summary summary = [&] {
    try {
      return train_into(arguments.out, settings, data ? *data : open_data(settings, frontend), resumes, arguments.quiet,
                        frontend, std::move(record), std::move(observer), monitor);
    } catch (const ProcessFailure&) {  // Not recorded as a failure, because the run can be resumed.
      throw;
    } catch (const AllWorkersFailed&) {
      throw;
    } catch (const Error& error) {
      if (!is_root || error.code() != ErrorCode::kRun) throw;
      record_failure(arguments.out, error.what());
      if (const std::string best = fallback_generator(arguments.out); !best.empty())
        fail(ErrorCode::kRun, "{}; the best generator so far is {}", error.what(), best);
      throw;
    }
  }();
  if (!is_root) return {arguments.out, summary};
  if (!arguments.quiet) {
    if (summary.interrupted)
      frontend.print("interrupted, checkpoint saved; {}\n", frontend.resume_hint(arguments.out));
    else
      frontend.print("written to {}\n", arguments.out);
    if (!summary.interrupted && summary.iterations < summary.planned_iterations)
      frontend.print("stopped after iteration {} of {}, because no worker was left\n", summary.iterations,
                     summary.planned_iterations);
    if (summary.first_exchange > summary.iterations)
      frontend.print("warning: the workers never exchanged models; the first exchange is at iteration {}\n",
                     summary.first_exchange);
  }
  if (!summary.collapse.empty()) {
    const std::string best = fallback_generator(arguments.out);
    frontend.print("warning: {}; {}try another --seed or lower learning rates\n", summary.collapse,
                   best.empty() ? "" : fmt::format("agon sample, audit and export use the best generator, {}; ", best));
  }
  return {arguments.out, summary};
}

std::string failure_file(const std::string& folder) { return folder + "/failure.txt"; }

void record_failure(const std::string& folder, const std::string& reason) try {
  if (folder_state(folder) == FolderState::kUnfinished) write_atomically(failure_file(folder), reason);
} catch (const Error&) {  // The run may have failed because the disk is full.
}

Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, Frontend& frontend, std::shared_ptr<RunFolder> record,
                   std::shared_ptr<Observer> observer, std::shared_ptr<StatusMonitor> monitor) {
  frontend.progress = 0;  // A sweep trains several runs in one process.
  const struct AtEnd {
    Frontend& frontend;
    ~AtEnd() {
      if (frontend.stop) frontend.progress = -1;
    }
  } at_end{frontend};
  if (!resumes) check_outside_dataset(folder, config_of(settings).data.path);
  Trainer trainer(settings, data);
  trainer.open_input_files(resumes);                 // Fail before the run folder is created.
  const bool is_root = communicator()->rank() == 0;  // Only rank 0 writes the run folder.
  if (is_root && !record) record = std::make_shared<RunFolder>(folder, resumes);
  trainer.set_checkpoint_folder(checkpoint_folder(folder));
  trainer.set_progress_counter(frontend.progress);
  if (resumes) resume(trainer, folder, is_root && !quiet, frontend);
  if (is_root && !quiet && communicator()->name() == "mpi" && std::getenv("OMPI_COMM_WORLD_SIZE") &&
      !std::getenv("OMPI_MCA_orte_enable_recovery"))
    frontend.print(
        "agon: mpirun will abort the run if a process dies; for fault tolerance, use mpirun --enable-recovery or "
        "agon launch\n");
  if (is_root) trainer.add_observer(record);
  if (observer) trainer.add_observer(std::move(observer));
  if (frontend.observer) trainer.add_observer(frontend.observer);
  if (is_root && !quiet) {
    const auto progress = std::make_shared<Progress>(frontend);
    trainer.add_observer(progress);
    trainer.set_extractor_callback(progress->extractor_watch());
  }
  const auto fit = [&] { return trainer.fit(frontend.stop); };
  if (monitor) trainer.add_observer(monitor);
  if (monitor || !is_root) return fit();
  monitor = std::make_shared<StatusMonitor>(frontend, "train");
  trainer.add_observer(monitor);
  monitor->open(folder);
  return monitor->watch(fit);
}

}  // namespace agon::app
