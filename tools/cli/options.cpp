#include "tools/cli/options.h"

#include <map>
#include <nlohmann/json.hpp>
#include <set>

#include "algorithms/core/plugins.h"
#include "datasets/convert/convert.h"
#include "engine/config/toml.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"

namespace agon::cli {
namespace {

/// Adds a shorthand flag for the numeric setting `key`, such as --seed for run.seed, which stores its value in
/// `number`. The value goes through Settings, so that the flag accepts the same syntax as --set.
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

/// Returns true if `key` grants the right to read files outside the dataset's folder.
bool grants_file_access(const std::string& key) { return key == "data.follow_links" || key == "data.root"; }

/// Returns true if the set of flags `which` has a flag for `key`, which is one of read_keys().
bool includes_read_key(ReadFlags which, const std::string& key) {
  const std::set<std::string> for_conditions = {"data.images",        "data.resize", "data.paired",
                                                "data.skip_bad",      "data.masks",  "data.mask_classes",
                                                "data.mask_threshold"};
  if (which == ReadFlags::kRights) return grants_file_access(key);
  if (which == ReadFlags::kConditions) return grants_file_access(key) || for_conditions.contains(key);
  if (which == ReadFlags::kLayout)
    return is_table_key(key) || is_pattern_key(key) || key == "data.skip_bad" || key == "data.encoding" ||
           key == "data.follow_links";
  if (which == ReadFlags::kWithoutTables) return !is_table_key(key);
  return true;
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
                                                          {"--mask-alignment", "auto|stored|upright"},
                                                          {"--encoding", "NAME"},
                                                          {"--missing-masks", "incomplete|empty"},
                                                          {"--crops", "N"},
                                                          {"--images", "PATTERN"},
                                                          {"--conditions", "PATTERN"},
                                                          {"--root", "PATH"},
                                                          {"--depth", "N"},
                                                          {"--accept", "KIND,..."},
                                                          {"--split-version", "N"},
                                                          {"--paired", "left|right|no"},
                                                          {"--attributes", "COLUMN,..."}};
  for (const Settings::Option& option : read_keys()) {
    if (!includes_read_key(which, option.key)) continue;
    const bool grants_access = grants_file_access(option.key);
    std::string flag = "--" + option.key.substr(option.key.find('.') + 1);
    std::ranges::replace(flag, '_', '-');
    const std::string help = option.description.substr(0, option.description.size() - 1);  // Without the period.
    // If such a flag is repeated, its values are joined with "|". For other flags, the last value wins.
    const bool accumulates = is_pattern_key(option.key) || option.key == "data.labels";
    const auto assign = [&assignments, grants_access, accumulates, key = option.key](std::string value) {
      if (accumulates) std::ranges::replace(value, '\n', '|');
      // An assignment would lose the quotes and spaces around a value, unless that is a TOML string.
      if (value != trimmed(value) || value.starts_with('"') || value.starts_with('\'')) value = to_toml(value);
      assignments.push_back(key + "=" + value);
      if (grants_access) terminal().rights.push_back(assignments.back());
    };
    CLI::Option* added = option.value == "false"
                             ? command.add_flag_callback(
                                   flag, [assign] { assign("true"); }, help)
                             : command.add_option_function<std::string>(flag, assign, help)
                                   ->type_name(value_names.contains(flag) ? value_names.at(flag) : "COLUMN");
    added->group(kReadingGroup)->take_last();  // An error may advise the same command with further flags.
    if (accumulates) added->multi_option_policy(CLI::MultiOptionPolicy::Join);  // with line breaks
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
