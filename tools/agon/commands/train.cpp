// agon train: from a preset or settings file to a run folder.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/train/membership_manager.h"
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

/// Everything that the command line sets, as key=value; the short flags come after --set.
std::vector<std::string> overrides_of(const TrainArguments& arguments) {
  std::vector<std::string> all = arguments.assignments;
  const auto add = [&](const char* key, const std::string& value) {
    if (!value.empty()) all.push_back(std::string(key) + "=" + value);
  };
  add("data.path", arguments.data), add("run.device", arguments.device);
  add("run.seed", arguments.seed), add("run.iterations", arguments.iterations);
  return all;
}

/// A run writes down every setting. What a damaged file lacks would silently be something else from here on.
void check_all(const Settings& settings, const std::string& text, const std::string& config,
               const std::vector<std::string>& overrides) {
  const nlohmann::json recorded = parse_toml(text, config), all = parse_toml(settings.to_toml(), config);
  std::vector<std::string> lacking;
  for (const auto& [section, keys] : all.items())
    for (const auto& [name, value] : keys.items()) {
      const std::string key = section + "." + name;
      const bool given = std::ranges::any_of(overrides, [&](const auto& o) { return o.starts_with(key + "="); });
      if (!given && !recorded.value(section, nlohmann::json::object()).contains(name)) lacking.push_back(key);
    }
  if (!lacking.empty())
    fail(ErrorCode::kData, "{} lacks {}{}: it is damaged, or of another agon; bring it back, or give them with --set",
         config, lacking.front(), lacking.size() > 1 ? fmt::format(" and {} more settings", lacking.size() - 1) : "");
}

/// A run goes on with the settings it was started with, which those that are named again may not be; and a preset must
/// mean the same game. `text` is its config.toml.
Settings settings_to_resume(const TrainArguments& arguments, const std::string& folder, const std::string& text) {
  const std::string config = folder + "/config.toml";
  Settings settings = settings_of_config(text, config, overrides_of(arguments));
  const Settings before = settings_of_config(text, config, {});
  const nlohmann::json algorithm = settings.raw("algorithm.name"),
                       recorded = parse_toml(text, config).value("/algorithm/name"_json_pointer, algorithm);
  if (algorithm != recorded)
    fail(ErrorCode::kUsage, "{} was started with algorithm.name = {}; give another folder with --out for {}", folder,
         recorded.dump(), algorithm.dump());
  check_all(settings, text, config, overrides_of(arguments));
  const auto start = [](const Settings& s) {
    return fs::path(s.text("generator.init_from")).filename();
  };  // it may move
  if (start(settings) != start(before))
    fail(ErrorCode::kUsage, "generator.init_from is for new runs, but {} has begun; give another folder with --out",
         folder);
  if (arguments.source.empty()) return settings;
  const SettingsSource source = settings_source(arguments.source);
  Settings named = resolve_settings(source.text, source.origin, overrides_of(arguments));
  locate_data(named);
  for (const char* key :
       {"algorithm.name", "generator.net", "generator.layers", "discriminator.net", "discriminator.layers"})
    if (settings.raw(key) != named.raw(key))
      fail(ErrorCode::kUsage,
           "{} was started with {} = {}, but {} says {}; give another folder with --out, or leave {} out", folder, key,
           settings.raw(key).dump(), source.origin, named.raw(key).dump(), arguments.source);
  if (arguments.quiet || communicator()->rank() != 0) return settings;
  const std::set<std::string> settled = {"data.path", "world.workers", "world.ranks",
                                         "world.transport"};  // also by sites
  for (const Settings::Option& option : settings.options()) {
    const std::string& key = option.key;
    if (settled.contains(key)) continue;
    if (named.has(key) && named.raw(key) != settings.raw(key))
      print_stderr("agon: {} stays {}, though {} says {}\n", key, settings.raw(key).dump(), source.origin,
                   named.raw(key).dump());
  }
  return settings;
}

}  // namespace

void train(TrainArguments arguments, const Gather& gather) {
  if (arguments.source.empty() && !(arguments.resume && !arguments.out.empty()))
    fail(ErrorCode::kUsage,
         "agon train expects a preset or a TOML file (agon presets lists them), or --resume with --out RUN");

  const auto fresh = [&] {
    const SettingsSource source = settings_source(arguments.source);
    Settings settings = resolve_settings(source.text, source.origin, overrides_of(arguments));
    locate_data(settings);
    if (!arguments.out.empty()) return settings;
    const bool is_run = source.origin == (std::filesystem::path(arguments.source) / "config.toml").string();
    arguments.out = arguments.resume && is_run  // then it goes on where it is
                        ? arguments.source
                        : fmt::format("runs/{}-{}", source.name, settings.integer("run.seed"));
    return settings;
  };
  Settings settings = arguments.source.empty() ? Settings() : fresh();
  // Of several processes, the first looks whether there is a run already, before anybody begins a new one.
  const std::shared_ptr<Communicator> processes = communicator();
  const bool first = processes->rank() == 0;
  const FolderState state = first ? folder_state(arguments.out) : FolderState::kEmpty;
  const bool there = state == FolderState::kUnfinished || state == FolderState::kFinished;
  const bool resumes = processes->broadcast(arguments.resume && there) != 0;
  if (resumes) {
    const std::string text = first ? read_text(arguments.out + "/config.toml") : "";  // others may not see that folder
    settings = settings_to_resume(arguments, arguments.out, processes->broadcast(text));
  } else if (arguments.source.empty()) {
    fail(ErrorCode::kUsage, "there is no run in {} that could go on; give a preset or a TOML file to start one",
         arguments.out);
  }

  if (resumes && first && !arguments.quiet && !arguments.assignments.empty() &&
      settings_of_run(arguments.out).to_toml() != settings.to_toml())
    print_stderr("agon: from here on with {}\n", listed(arguments.assignments));
  std::optional<DataSource> data;
  std::shared_ptr<RunFolder> record;
  if (gather) {  // others come to this run, and need not hear that its folder cannot be used
    if (!resumes) check_outside_dataset(arguments.out, settings.text("data.path"));
    record = std::make_shared<RunFolder>(arguments.out, resumes);
    data = gather(settings, resumes, *record);
  }
  const std::string go_on = gather
                                ? "go on with the same command and --resume"
                                : fmt::format("go on with: agon train --resume --out {}", shell_quote(arguments.out));
  install_stop_handlers(go_on, [folder = arguments.out, prints = arguments.json && first] {
    const std::string summary = folder + "/summary.json";
    if (!std::filesystem::exists(summary)) return false;
    if (prints) fmt::print("{}\n", json_text(nlohmann::json::parse(read_text(summary))));
    if (std::fflush(stdout) != 0) fail(ErrorCode::kRun, "stdout cannot be written: {}", std::strerror(errno));
    return true;
  });
  const Summary summary = [&] {
    try {
      return train_into(arguments.out, settings, data ? *data : open_data(settings), resumes, arguments.quiet,
                        std::move(record));
    } catch (const ProcessFailure&) {  // the run may go on
      throw;
    } catch (const AllWorkersFailed&) {
      throw;
    } catch (const Error& error) {
      if (first && error.code() == ErrorCode::kRun) record_failure(arguments.out, error.what());
      throw;
    }
  }();
  if (!first) return;
  if (!arguments.quiet) {
    if (summary.interrupted)
      print_stderr("interrupted with a checkpoint; {}\n", go_on);
    else
      print_stderr("written to {}\n", arguments.out);
    if (const int64_t wanted = settings.integer("run.iterations"); !summary.interrupted && summary.iterations < wanted)
      print_stderr("no worker was left after iteration {} of {}\n", summary.iterations, wanted);
    if (summary.first_exchange > summary.iterations)
      print_stderr("what the workers have learnt is with them only: they exchange models from iteration {} on\n",
                   summary.first_exchange);
  }
  if (arguments.json) fmt::print("{}\n", json_text(summary.to_json()));
}

void add_training_options(CLI::App& command, TrainArguments& arguments) {
  command.add_option("PRESET|FILE.toml", arguments.source, "What to train; `agon presets` lists what is built in");
  command.add_option("--set", arguments.assignments, "Sets one key, e.g. --set algorithm.kappa=log; repeatable")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_plugin_option(command);
  command.add_option("--data", arguments.data, "A data file or folder, or strokes, ring, grid")->type_name("PATH|NAME");
  command.add_option("--out", arguments.out, "Run folder (default: runs/<preset>-<seed>)")->type_name("DIR");
  command.add_option("--device", arguments.device, "auto, cpu, cuda or cuda:K")->type_name("DEVICE");
  command.add_option("--seed", arguments.seed, "Everything random follows from it")->type_name("S");
  command.add_option("--iterations", arguments.iterations, "Global iterations; with --resume also to prolong")
      ->type_name("I");
  command.add_flag("--resume", arguments.resume, "Go on from the newest checkpoint in the run folder");
  command.add_flag("--json", arguments.json, "Print the summary as the last line of stdout");
  command.add_flag("--quiet", arguments.quiet, "No progress");
}

void add_train(CLI::App& program) {
  const auto arguments = std::make_shared<TrainArguments>();
  CLI::App* command = program.add_subcommand("train", "Trains a GAN as a preset or a settings file says");
  add_training_options(*command, *arguments);
  command->footer(
      "Examples:\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --seed 1\n"
      "  agon train md-gan-mnist-mlp --data mnist/ --set algorithm.kappa=1 --set world.workers=25 --out runs/k1\n"
      "  agon train mine.toml --data strokes --iterations 2000\n"
      "  agon train --resume --out runs/md-gan-mnist-mlp-1 --iterations 100000\n"
      "Ctrl-C ends the run within seconds; --resume goes on from its last checkpoint.");
  command->callback([arguments] { train(*arguments); });
}

}  // namespace agon::cli
