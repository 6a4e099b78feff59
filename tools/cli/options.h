// Flags and validators that several commands share.
#pragma once

#include <CLI/CLI.hpp>
#include <charconv>
#include <memory>
#include <string>

#include "tools/app/errors.h"
#include "tools/app/outputs.h"
#include "tools/app/train/train.h"
#include "tools/cli/terminal.h"

namespace agon::cli {

/// Adds an option that stores an integer in `number`. Parsing throws Error(kUsage) for a value outside [min, max].
template <class Number>
CLI::Option* add_integer_option(CLI::App& command, const std::string& name, Number& number, int64_t min,
                                const std::string& description, int64_t max = INT64_MAX) {
  const auto parse = [&number, name, min, max](const std::string& text) {
    int64_t value = 0;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
    if (end != text.data() + text.size() || error == std::errc::invalid_argument)
      fail(ErrorCode::kUsage, "{} expects an integer, got {}", name, text);
    if (error != std::errc()) fail(ErrorCode::kUsage, "{} is {}, expected {} to {}", name, text, min, max);
    check_range(name, value, min, max);
    number = static_cast<Number>(value);
  };
  return command.add_option_function<std::string>(name, parse, description);
}

/// Adds an option that stores any integer in `number`. The command that uses the value must check its range.
template <class Number>
CLI::Option* add_integer_option(CLI::App& command, const std::string& name, Number& number,
                                const std::string& description) {
  return add_integer_option(command, name, number, INT64_MIN, description);
}

/// Validates an output path for CLI::Option::check(). Returns "", which means success, or throws like check_writable().
inline std::string writable(const std::string& path) {
  check_writable(path);
  return "";
}

/// Adds --json, and returns a flag that parsing sets to true if --json is given.
inline std::shared_ptr<bool> add_json_flag(CLI::App& command, const std::string& description) {
  const auto as_json = std::make_shared<bool>();
  command.add_flag("--json", *as_json, description);
  return as_json;
}

/// Adds --force, which sets Frontend::force.
inline void add_force_flag(CLI::App& command) {
  command.add_flag("--force", terminal().force,
                   "Replace a file even if it holds the input data or your edits, or agon did not write it");
}

/// Adds --seed, which accepts the same values as run.seed.
inline void add_seed_option(CLI::App& command, uint64_t& seed, const std::string& description) {
  add_integer_option(command, "--seed", seed, 0, description)->type_name("S");
}

/// Adds --device.
inline void add_device_option(CLI::App& command, std::string& device) {
  command.add_option("--device", device, "Device: auto (default), cpu, cuda or cuda:K")->type_name("DEVICE");
}

/// Adds --plugin and --download. For safety, a settings or model file cannot load a plugin or download an unknown model
/// by itself: the user must allow that with these flags.
void add_trust_options(CLI::App& command);

/// Is the heading under which the help lists the flags of add_read_options().
constexpr const char* kReadingGroup = "Reading the data";

/// Selects the flags that add_read_options() adds.
enum class ReadFlags {
  kAll,            ///< one flag for each of read_keys()
  kLayout,         ///< the flags that find files and their labels, but not those that change pixels
  kWithoutTables,  ///< all but the flags about tables; see is_table_key()
  kRights,         ///< --follow-links and --root, which allow reading files outside the dataset's folder
  kConditions,     ///< those of kRights, and the flags that say how `agon sample --conditions` reads images
};

/// Adds one flag for each of read_keys(), such as --size. Parsing appends key=value to `assignments`.
void add_read_options(CLI::App& command, std::vector<std::string>& assignments, ReadFlags which = ReadFlags::kAll);

/// Adds --follow-links and --root, which set Frontend::rights. Use it for a command that takes no dataset itself, but
/// may have to open the dataset of a run.
void add_rights_options(CLI::App& command);

/// Adds the flags that determine a run's settings to `command`. `arguments` must outlive the parsing.
void add_settings_options(CLI::App& command, SettingsArguments& arguments);

}  // namespace agon::cli
