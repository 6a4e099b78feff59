#include "tools/agon/commands/options.h"

#include <map>
#include <set>

#include "algorithms/core/plugins.h"
#include "datasets/read_options.h"
#include "engine/nn/graph/model_hub.h"

namespace agon::cli {
namespace {

/// Adds a flag that stands for the numeric `key`, and is parsed like its value.
template <class Number>
CLI::Option* add_key_option(CLI::App& command, const std::string& key, std::optional<Number>& number,
                            const std::string& description) {
  const auto parse = [key, &number](const std::string& text) {
    Settings settings;
    settings.declare({{key, std::is_integral_v<Number> ? "0" : "0.0", ""}});
    settings.set(key + "=" + text, "command line");
    if constexpr (std::is_integral_v<Number>)
      number = settings.integer(key);
    else
      number = settings.number(key);
  };
  return command.add_option_function<std::string>("--" + key.substr(key.find('.') + 1), parse, description);
}

}  // namespace

void add_trust_options(CLI::App& command) {
  const auto open = [](const std::vector<std::string>& files) {
    for (const std::string& file : files) load_plugin(file);
  };
  command
      .add_option_function<std::vector<std::string>>(
          "--plugin", open, "Load custom algorithms, layers or terms from a shared library (repeatable)")
      ->allow_extra_args(false)
      ->type_name("FILE.so");
  const auto download = [](const std::vector<std::string>& names) {
    for (const std::string& name : names) download_model(name);
  };
  command
      .add_option_function<std::vector<std::string>>(
          "--download", download,
          "Download a pretrained model that a file names, and that agon has not pinned (repeatable)")
      ->allow_extra_args(false)
      ->type_name("OWNER/MODEL");
}

void add_read_options(CLI::App& command, std::vector<std::string>& assignments, ReadFlags which) {
  const std::map<std::string, std::string> value_names = {{"--size", "N|HxW"},
                                                          {"--resize", "MODE"},
                                                          {"--channels", "1|3|4"},
                                                          {"--window", "LOW:HIGH"},
                                                          {"--slice-axis", "AXIS"},
                                                          {"--labels", "FILE:COLUMN"},
                                                          {"--classes", "NAME,..."},
                                                          {"--hold-out", "auto|yes|no"},
                                                          {"--masks", "PATTERN"},
                                                          {"--mask-classes", "VALUE,..."},
                                                          {"--mask-ignore", "VALUE,..."},
                                                          {"--mask-threshold", "T"},
                                                          {"--crops", "N"},
                                                          {"--images", "PATTERN"},
                                                          {"--conditions", "PATTERN"},
                                                          {"--root", "PATH"},
                                                          {"--depth", "N"},
                                                          {"--paired", "left|right|no"},
                                                          {"--attributes", "COLUMN,..."}};
  const std::set<std::string> for_conditions = {"data.images",        "data.resize", "data.paired",
                                                "data.skip_bad",      "data.masks",  "data.mask_classes",
                                                "data.mask_threshold"};
  for (const Settings::Option& option : read_keys()) {
    const bool finds_rows = is_table_key(option.key) || is_pattern_key(option.key) || option.key == "data.skip_bad" ||
                            option.key == "data.follow_links";
    const bool is_right = option.key == "data.follow_links" || option.key == "data.root";
    if (which == ReadFlags::kRights && !is_right) continue;
    if (which == ReadFlags::kConditions && !is_right && !for_conditions.contains(option.key)) continue;
    if (which == ReadFlags::kLayout ? !finds_rows : which == ReadFlags::kWithoutTables && is_table_key(option.key))
      continue;
    std::string flag = "--" + option.key.substr(option.key.find('.') + 1);
    std::ranges::replace(flag, '_', '-');
    const std::string help = option.description.substr(0, option.description.size() - 1);  // Without the period.
    const bool adds_up = is_pattern_key(option.key) || option.key == "data.labels";        // if it is repeated
    const auto assign = [&assignments, is_right, adds_up, key = option.key](std::string value) {
      if (adds_up) std::ranges::replace(value, '\n', '|');
      assignments.push_back(key + "=" + value);
      if (is_right) terminal().rights.push_back(assignments.back());
    };
    CLI::Option* added = option.value == "false"
                             ? command.add_flag_callback(
                                   flag, [assign] { assign("true"); }, help)
                             : command.add_option_function<std::string>(flag, assign, help)
                                   ->type_name(value_names.contains(flag) ? value_names.at(flag) : "COLUMN");
    added->group(kReadingGroup)->take_last();  // An error may advise the same command with further flags.
    if (adds_up) added->multi_option_policy(CLI::MultiOptionPolicy::Join);  // with line breaks
  }
}

void add_rights_options(CLI::App& command) {
  static std::vector<std::string> unused;
  add_read_options(command, unused, ReadFlags::kRights);
}

void add_settings_options(CLI::App& command, SettingsArguments& arguments) {
  command.add_option("PRESET|FILE.toml", arguments.source,
                     "Preset (see `agon presets`), settings file or run folder (default: auto)");
  command.add_option("--set", arguments.assignments, "Override a key, e.g. --set algorithm.kappa=log (repeatable)")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_trust_options(command);
  command
      .add_option("--data", arguments.data, "Dataset file, folder or table, or a built-in dataset: strokes, ring, grid")
      ->type_name("PATH|NAME");
  add_key_option(command, "world.workers", arguments.workers,
                 "Number of workers that the data are partitioned among (sets world.workers)")
      ->type_name("N");
  add_key_option(command, "run.minutes", arguments.minutes,
                 "Training time on this machine, converted once to run.tflop")
      ->type_name("M");
  command.add_option("--device", arguments.device, "Device: auto, cpu, cuda or cuda:K (sets run.device)")
      ->type_name("DEVICE");
  add_key_option(command, "run.seed", arguments.seed, "Random seed (sets run.seed)")->type_name("S");
  add_key_option(command, "run.iterations", arguments.iterations,
                 "Total number of iterations; raise it with --resume to extend a run")
      ->type_name("I");
  add_read_options(command, arguments.reading);
}

}  // namespace agon::cli
