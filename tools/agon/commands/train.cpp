// agon train: trains from a preset or settings file into a run folder, or resumes a run.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/presets/auto_config.h"
#include "algorithms/train/membership_manager.h"
#include "datasets/read_options.h"
#include "engine/comm/communicator.h"
#include "engine/config/toml.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/common/training.h"

namespace agon::cli {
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

/// Returns the settings for resuming: the run's config.toml (`text`) with the command line's overrides. A preset on the
/// command line is not applied, but must name the same algorithm and networks.
Settings settings_to_resume(const TrainArguments& arguments, const std::string& folder, const std::string& text) {
  const std::string config = folder + "/config.toml";
  Settings settings = settings_of_config(text, config, overrides_of(arguments));
  const Settings before = settings_of_config(text, config, {});
  const nlohmann::json algorithm = settings.raw("algorithm.name"),
                       recorded = parse_toml(text, config).value("/algorithm/name"_json_pointer, algorithm);
  if (algorithm != recorded)
    fail(ErrorCode::kUsage, "{} was started with algorithm.name = {}; choose another --out to train {}", folder,
         recorded.dump(), algorithm.dump());
  check_config_complete(settings, text, config, overrides_of(arguments));
  // Compare file names only, because the file may have moved.
  const auto name_of = [](const std::filesystem::path& path) { return (path / "").parent_path().filename(); };
  for (const char* key : {"generator.init_from", "discriminator.init_from"})
    if (name_of(settings.text(key)) != name_of(before.text(key)))
      fail(ErrorCode::kUsage, "{} applies only to new runs, but {} has already started; choose another --out", key,
           folder);
  if (arguments.source.empty()) return settings;
  const SettingsSource source = settings_source(arguments.source);
  Settings named = resolve_settings(source.text, source.origin, overrides_of(arguments));
  locate_data(named);
  for (const char* key :
       {"algorithm.name", "generator.net", "generator.layers", "discriminator.net", "discriminator.layers"})
    if (settings.raw(key) != named.raw(key) && !(needs_auto_config(named) && !named.is_set(key)))
      fail(ErrorCode::kUsage, "{} was started with {} = {}, but {} sets {}; choose another --out, or resume without {}",
           folder, key, settings.raw(key).dump(), source.origin, named.raw(key).dump(), arguments.source);
  if (arguments.quiet || communicator()->rank() != 0 || needs_auto_config(named)) return settings;
  // These routinely differ from the preset, because --data or the sites determine them.
  const std::set<std::string> determined_elsewhere = {"data.path", "world.workers", "world.ranks", "world.transport"};
  for (const Settings::Option& option : settings.options()) {
    const std::string& key = option.key;
    if (determined_elsewhere.contains(key)) continue;
    if (named.has(key) && named.raw(key) != settings.raw(key))
      print_stderr("agon: keeping the run's {} = {}, although {} sets {}\n", key, settings.raw(key).dump(),
                   source.origin, named.raw(key).dump());
  }
  return settings;
}

}  // namespace

std::vector<std::string> overrides_of(const TrainArguments& arguments) {
  std::vector<std::string> all = arguments.assignments;
  const auto add = [&](const char* key, const std::string& value) {
    if (!value.empty()) all.push_back(std::string(key) + "=" + value);
  };
  const auto names_sites = [](const std::string& assignment) {
    return assignment.starts_with("data.sites") || assignment.starts_with("data.site_column");
  };
  if (!arguments.workers.empty() && std::ranges::any_of(all, names_sites))
    fail(ErrorCode::kUsage,
         "--workers does not apply with data.sites or --site-column, where the sites bring the workers; remove it");
  all.insert(all.end(), arguments.reading.begin(), arguments.reading.end());
  add("data.path", arguments.data);
  add("run.device", arguments.device);
  add("run.seed", arguments.seed);
  add("run.iterations", arguments.iterations);
  add("run.minutes", arguments.minutes);
  add("world.workers", arguments.workers);
  return all;
}

void train(TrainArguments arguments, const DataProvider& provide_data, std::shared_ptr<Observer> observer) {
  if (arguments.quiet) hide_read_progress();
  const auto is_data = [](const std::string& key) {
    return key.starts_with("data.path") || key.starts_with("data.sites");
  };
  const bool can_start =
      !arguments.source.empty() || provide_data || std::ranges::any_of(overrides_of(arguments), is_data);
  if (!can_start && !(arguments.resume && !arguments.out.empty()))
    fail(ErrorCode::kUsage,
         "agon train expects --data PATH, a preset or a TOML file (agon presets lists them), or --resume with --out "
         "RUN");

  const auto fresh = [&] {
    const SettingsSource source = settings_source(arguments.source.empty() ? "auto" : arguments.source);
    Settings settings = resolve_settings(source.text, source.origin, overrides_of(arguments));
    locate_data(settings);
    if (!arguments.out.empty()) return settings;
    const bool is_run = source.origin == (std::filesystem::path(arguments.source) / "config.toml").string();
    arguments.out = arguments.resume && is_run  // Resume in place.
                        ? arguments.source
                        : fmt::format("runs/{}-{}", source.name, settings.integer("run.seed"));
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
    settings = settings_to_resume(arguments, arguments.out, processes->broadcast(text));
  } else if (!can_start) {
    fail(ErrorCode::kUsage, "there is no run in {} to resume; pass --data, a preset or a TOML file to start one",
         arguments.out);
  } else if (settings.options().empty()) {
    settings = fresh();
  }

  if (resumes && is_root && !arguments.quiet && !arguments.assignments.empty() &&
      settings_of_run(arguments.out).to_toml() != settings.to_toml())
    print_stderr("agon: resuming with changed settings: {}\n", format_list(arguments.assignments));
  std::optional<DataSource> data;
  std::shared_ptr<RunFolder> record;
  if (provide_data) {  // Open the run folder first, so that a bad --out fails before sites connect.
    if (!resumes) check_outside_dataset(arguments.out, settings.text("data.path"));
    record = std::make_shared<RunFolder>(arguments.out, resumes);
    data = provide_data(settings, resumes, *record);
  }
  const std::string resume_hint =
      current_session ? fmt::format("resume with the same call and out={}, resume=True", json_text(arguments.out))
      : provide_data  ? "resume with the same command and --resume"
                      : fmt::format("resume with: agon train --resume --out {}", shell_quote(arguments.out));
  install_stop_handlers(resume_hint, [folder = arguments.out, prints = arguments.json && is_root] {
    const std::string summary = folder + "/summary.json";
    if (!std::filesystem::exists(summary)) return false;
    if (prints) fmt::print("{}\n", json_text(nlohmann::json::parse(read_text(summary))));
    if (std::fflush(stdout) != 0) fail(ErrorCode::kRun, "cannot write to stdout: {}", std::strerror(errno));
    return true;
  });
  const Summary summary = [&] {
    try {
      return train_into(arguments.out, settings, data ? *data : open_data(settings), resumes, arguments.quiet,
                        std::move(record), std::move(observer));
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
  if (!is_root) return;
  if (!arguments.quiet) {
    if (summary.interrupted)
      print_stderr("interrupted, checkpoint saved; {}\n", resume_hint);
    else
      print_stderr("written to {}\n", arguments.out);
    if (!summary.interrupted && summary.iterations < summary.planned_iterations)
      print_stderr(
          "stopped after iteration {} of {}, because {}\n", summary.iterations, summary.planned_iterations,
          summary.budget_spent ? "iterations that ran twice have used up privacy.epsilon" : "no worker was left");
    if (summary.first_exchange > summary.iterations)
      print_stderr("warning: the workers never exchanged models; the first exchange is at iteration {}\n",
                   summary.first_exchange);
  }
  if (!summary.collapse.empty()) {
    const std::string best = fallback_generator(arguments.out);
    print_stderr("warning: {}; {}try another --seed or lower learning rates\n", summary.collapse,
                 best.empty() ? "" : fmt::format("agon sample, audit and export use the best generator, {}; ", best));
  }
  if (arguments.json) fmt::print("{}\n", json_text(summary.to_json()));
}

void add_settings_options(CLI::App& command, TrainArguments& arguments) {
  command.add_option("PRESET|FILE.toml", arguments.source,
                     "Preset (see `agon presets`), settings file or run folder (default: auto)");
  command.add_option("--set", arguments.assignments, "Override a key, e.g. --set algorithm.kappa=log (repeatable)")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_plugin_option(command);
  command.add_option("--data", arguments.data, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")
      ->type_name("PATH|NAME");
  command
      .add_option("--workers", arguments.workers,
                  "Number of workers that the data are partitioned among (sets world.workers)")
      ->type_name("N");
  command.add_option("--minutes", arguments.minutes, "Training time on this machine, converted once to run.tflop")
      ->type_name("M");
  command.add_option("--device", arguments.device, "Device: auto, cpu, cuda or cuda:K (sets run.device)")
      ->type_name("DEVICE");
  command.add_option("--seed", arguments.seed, "Random seed (sets run.seed)")->type_name("S");
  command
      .add_option("--iterations", arguments.iterations,
                  "Total number of iterations; raise it with --resume to extend a run")
      ->type_name("I");
  add_read_options(command, arguments.reading);
}

void add_training_options(CLI::App& command, TrainArguments& arguments) {
  add_settings_options(command, arguments);
  command.add_option("--out", arguments.out, "Run folder (default: runs/PRESET-SEED)")->type_name("DIR");
  command.add_flag("--resume", arguments.resume, "Resume from the latest checkpoint in the run folder");
  command.add_flag("--json", arguments.json, "Print the summary as JSON on the last line of stdout");
  command.add_flag("--quiet", arguments.quiet, "Do not print progress");
}

void add_train(CLI::App& program) {
  const auto arguments = std::make_shared<TrainArguments>();
  CLI::App* command =
      program.add_subcommand("train", "Train a GAN on a dataset, with automatic settings, a preset or a file");
  add_training_options(*command, *arguments);
  command->footer(
      "Ctrl-C stops the run within seconds; --resume continues from its latest checkpoint.\n"
      "Examples:\n"
      "  agon train --data my-images/\n"
      "  agon train --data my-images/ --minutes 10 --workers 3\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --seed 1\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --set algorithm.kappa=1 --set world.workers=25 --out runs/k1\n"
      "  agon train mine.toml --data strokes --iterations 2000\n"
      "  agon train --resume --out runs/md-gan-mnist-mlp-1 --iterations 100000");
  command->callback([arguments] { train(*arguments); });
}

}  // namespace agon::cli
