#include "tools/cli/command_line.h"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <map>
#include <optional>
#include <set>

#include "algorithms/core/algorithm.h"
#include "algorithms/core/registry.h"
#include "engine/io/formats.h"
#include "engine/parts.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"
#include "tools/app/repeated_options.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/cli/terminal.h"

namespace agon::cli {
namespace {

struct Command {
  std::string name;
  std::optional<Part> part = {};  // the optional build component that has the command; empty if it is always built
};

/// Describes a section of `agon --help`. The commands of a section without a title are hidden.
struct CommandGroup {
  std::string title;
  std::vector<Command> commands;
};

const CommandGroup kGroups[] = {
    {"Train", {{"train"}, {"launch"}, {"plan"}, {"check"}}},
    {"Convert datasets", {{"data"}}},
    {"Use a generator",
     {{"sample"},
      {"project"},
      {"eval"},
      {"extractor"},
      {"export", Part::kAudit},
      {"audit", Part::kAudit},
      {"release", Part::kAudit}}},
    {"Train across sites", {{"serve", Part::kSites}, {"join", Part::kSites}, {"certificates", Part::kSites}}},
    {"Inspect and compare runs",
     {{"status", Part::kReports}, {"report", Part::kReports}, {"compare", Part::kReports}, {"sweep", Part::kReports}}},
    {"Look things up", {{"presets"}, {"layers"}, {"info"}}},
    {"", {{"reference", Part::kReports}, {"figure", Part::kReports}}}};

auto& registered_commands() {
  static std::map<std::string, void (*)(CLI::App&)> commands;
  return commands;
}

/// Returns the names of the subcommands that are not hidden.
std::vector<std::string> command_names(const CLI::App& app) {
  std::vector<std::string> names;
  for (const CLI::App* command : app.get_subcommands([](const CLI::App*) { return true; }))
    if (!command->get_group().empty()) names.push_back(command->get_name());
  return names;
}

/// Returns the innermost parsed subcommand, and appends its full name ("agon data convert") to `path`.
const CLI::App& chosen_command(const CLI::App& app, std::string& path) {
  const auto chosen = app.get_subcommands();
  path += (path.empty() ? "" : " ") + app.get_name();
  // NOLINTNEXTLINE(bugprone-return-const-ref-from-parameter): no App is a temporary
  return chosen.empty() ? app : chosen_command(*chosen.front(), path);
}

/// Says that `command`, whose full name is `path`, has no such `flag`, and suggests the closest valid one.
std::string unknown_flag_message(const CLI::App& command, const std::string& path, const std::string& flag) {
  std::vector<std::string> known;
  for (const CLI::Option* option : command.get_options())
    for (const std::string& name : option->get_lnames()) known.push_back("--" + name);
  const std::string name = flag.substr(0, flag.find('='));
  return fmt::format("{} has no option {}; did you mean {}? See {} --help", path, name, nearest(name, known), path);
}

/// Says that the subcommand of `command` is missing from `arguments`, or unknown, and lists the valid ones.
std::string bad_subcommand_message(const CLI::App& command, const std::string& path,
                                   const std::vector<std::string>& arguments) {
  const std::vector<std::string> subcommands = command_names(command);
  const auto command_word = std::find(arguments.begin(), arguments.end(), command.get_name());
  const bool is_top_level = command_word == arguments.end();  // The program's own name is not among the arguments.
  const auto subcommand = std::find_if(is_top_level ? arguments.begin() : command_word + 1, arguments.end(),
                                       [](const std::string& word) { return !word.starts_with('-'); });
  if (subcommand == arguments.end()) {
    const bool has_only_flags = is_top_level && !arguments.empty();
    const std::string subject = has_only_flags ? fmt::format("{} has no option {} and", path, arguments.front()) : path;
    return fmt::format("{} expects a command: {}", subject, format_list(subcommands, "or"));
  }
  return fmt::format("{} has no command \"{}\"; did you mean \"{}\"? The commands are {}", path, *subcommand,
                     nearest(*subcommand, subcommands), format_list(subcommands));
}

/// Rewords CLI11's own message, such as one about a missing or malformed value, for the command called `path`.
std::string reworded_parse_error(const CLI::ParseError& error, const std::string& path) {
  std::string text = error.what();
  if (dynamic_cast<const CLI::ArgumentMismatch*>(&error))  // "--seed: 1 required S missing"
    return fmt::format("{}: {} expects a value, got none; see {} --help", path, text.substr(0, text.find(':')), path);
  if (dynamic_cast<const CLI::ConversionError*>(&error)) {  // "Could not convert: --size = nan"
    const size_t colon = text.find(": ");
    const size_t equals = text.find(" = ");
    if (colon < equals && equals != std::string::npos) {
      const std::string option = text.substr(colon + 2, equals - colon - 2);
      const std::string value = text.substr(equals + 3);
      return fmt::format("{} expects a valid number, got {}; see {} --help", option, value, path);
    }
  }
  std::replace(text.begin(), text.end(), '\n', ' ');
  return fmt::format("{}: {}; see {} --help", path, text, path);
}

/// Turns a CLI11 parse error into a one-line message that suggests the closest valid flag or command.
std::string parse_error_message(const CLI::App& program, const CLI::ParseError& error,
                                const std::vector<std::string>& arguments) {
  std::string path;
  const CLI::App& command = chosen_command(program, path);
  const auto unparsed =
      dynamic_cast<const CLI::ExtrasError*>(&error) ? program.remaining(true) : std::vector<std::string>{};
  const auto flag = std::ranges::find_if(unparsed, [](const std::string& word) { return word.starts_with('-'); });
  if (flag != unparsed.end()) return unknown_flag_message(command, path, *flag);
  const bool expects_subcommand = !command_names(command).empty();
  if (expects_subcommand) return bad_subcommand_message(command, path, arguments);
  if (!unparsed.empty())
    return fmt::format("{} got an unexpected argument \"{}\"; see {} --help", path, unparsed.front(), path);
  return reworded_parse_error(error, path);
}

/// Returns true if the value of `option` is a name or free text, in which a leading ~ is not the home folder. All other
/// options may be paths, so a new one gets its tilde expanded without being listed.
bool is_verbatim(const CLI::Option& option) {
  static const std::set<std::string> names = {"--allow",  "--attributes", "--classes", "--description", "--label",
                                              "--labels", "--name",       "--only",    "COMMAND"};
  // The flags for reading data set keys, whose declarations decide.
  return option.get_group() == kReadingGroup || names.contains(option.get_name());
}

/// Makes the last value of a repeated option win, and expands the tilde of paths. Rejects empty values, so that an
/// unset shell variable does not silently select the default.
void configure_options(CLI::App& command) {
  for (CLI::Option* option : command.get_options()) {
    if (!option->get_lnames().empty() && option->get_expected_max() == 1 &&
        option->get_multi_option_policy() != CLI::MultiOptionPolicy::Join)
      option->take_last();
    if (!is_verbatim(*option)) option->transform([](const std::string& value) { return expand_home(value); });
    option->check([name = option->get_name()](const std::string& value) {
      if (value.empty()) fail(ErrorCode::kUsage, "{} is empty, expected a value", name);
      return std::string();
    });
  }
  for (CLI::App* subcommand : command.get_subcommands([](const CLI::App*) { return true; }))
    configure_options(*subcommand);
}

/// Adapts the help texts to a user's own training program (see run_program()), which `kind` describes. Removes the
/// mentions of presets and the examples, and lists the program's own keys.
void describe_program(CLI::App& program, const AlgorithmKind& kind) {
  program.description(kind.description);
  for (CLI::App* command : program.get_subcommands([](const CLI::App*) { return true; })) {
    const std::string footer = command->get_footer();
    command->description(with_program_name(command->get_description()));
    command->footer(with_program_name(footer.substr(0, footer.find("Examples:"))));
    for (const auto& [name, text] : {std::pair{"PRESET|FILE.toml", "Settings file or run folder"},
                                     {"--minutes", "Deadline, for which the run and its schedules are shortened"},
                                     {"--set", "Override a key (repeatable)"}})
      if (CLI::Option* option = command->get_option_no_throw(name)) option->description(text);
  }
  program.get_subcommand("train")->description("Train on a dataset");
  std::string keys;
  for (const Settings::Option& option : kind.options)
    keys += fmt::format("  {:<34}{}\n", option.key + "=" + option.value,
                        option.description.empty() ? "A shared key, with this default." : option.description);
  program.footer(fmt::format("{}{}First step:\n  {} train --data PATH", keys.empty() ? "" : "Keys for --set:\n", keys,
                             program_name()));
}

/// Adds a hidden stand-in for a command that this build lacks. It accepts any arguments, and names the missing part.
void add_absent_command(CLI::App& program, const Command& command) {
  CLI::App* absent = program.add_subcommand(command.name)->group("")->prefix_command();
  absent->set_help_flag();  // Removes --help.
  absent->callback([command] { fail_without_part(command.part.value(), "agon " + command.name); });
}

/// Adds the commands of kGroups to `program`, along with the top-level help.
void add_commands(CLI::App& program) {
  program.name(program_name());
  program.description(
      "Train GANs on distributed data, with MD-GAN, FedAvg, gossip and other algorithms.\n\n"
      "  Train, here or in your own binary   agon train; link to agon::engine or agon::agon\n"
      "  Run kernel microbenchmarks          agon-bench\n"
      "  Convert datasets                    agon data convert\n");
  // Newer versions of CLI11 would rewrap the examples in footers. Subcommands inherit this setting.
  const auto keep_lines = [](auto& format) {
    if constexpr (requires { format.enable_footer_formatting(false); }) format.enable_footer_formatting(false);
  };
  keep_lines(*program.get_formatter());
  program.require_subcommand(1);
  program.set_version_flag("--version", build_name())->description("Print the version and exit");
  bool has_all_parts = true;
  for (const CommandGroup& group : kGroups)
    for (const Command& command : group.commands) {
      if (main_program() && std::ranges::count(kCommandsOfPrograms, command.name) == 0) continue;
      if (const auto found = registered_commands().find(command.name); found != registered_commands().end()) {
        found->second(program);
        program.get_subcommand(command.name)->group(group.title);
      } else {
        has_all_parts = false;
        add_absent_command(program, command);
      }
    }
  configure_options(program);
  if (main_program()) return describe_program(program, *main_program());
  // Set last, because subcommands inherit the footer when they are added.
  program.footer(fmt::format(
      "First steps:\n{}"
      "  agon presets                                      list the built-in configurations\n"
      "  agon train md-gan-ring-mlp                        train on built-in 2D data\n"
      "  agon train md-gan-mnist-mlp --data mnist/         train MD-GAN on MNIST with ten workers\n{}"
      "Exit codes: 0 success, 2 invalid usage or configuration, 3 invalid or missing data, 4 the run failed, 5 an "
      "audit found a leak or reached --fail-on, 128 + N stopped by signal N after a checkpoint.",
      has_all_parts
          ? "  agon train --data PATH                            train on your images, with automatic settings\n"
          : "",
      has_all_parts ? "  agon report runs/md-gan-mnist-mlp-1 --out r.html  plot its curves, samples and traffic\n"
                    : ""));
}

}  // namespace

CommandRegistration::CommandRegistration(const std::string& name, void (*add)(CLI::App&)) {
  registered_commands().emplace(name, add);
}

int run_command(const std::vector<std::string>& words) {
  CLI::App program;
  add_commands(program);
  const std::vector<std::string> arguments = app::with_options_repeated(words);
  if (arguments.empty()) {
    print_stdout("{}", program.help());
    return 0;
  }
  try {
    program.parse(std::vector<std::string>(arguments.rbegin(), arguments.rend()));
    return 0;
  } catch (const CLI::RuntimeError& stopped) {
    return stopped.get_exit_code();
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return program.exit(error);  // --help, --version
    fail(ErrorCode::kUsage, "{}", parse_error_message(program, error, arguments));
  }
}

}  // namespace agon::cli
