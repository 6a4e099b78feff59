// agon: the command line. Commands are in files of their own; here are the choice between them and the exit codes:
// 0 done, 2 bad usage or configuration, 3 bad or missing data, 4 the run failed.
#include <fcntl.h>
#include <spdlog/sinks/stdout_color_sinks.h>
#include <spdlog/spdlog.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <filesystem>
#include <new>
#include <string>
#include <system_error>
#include <thread>
#include <vector>

#include "engine/comm/communicator.h"
#include "engine/comm/environment.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"

namespace agon::cli {

namespace {

std::vector<std::string> names_of_commands(const CLI::App& app) {
  std::vector<std::string> names;
  for (const CLI::App* command : app.get_subcommands([](const CLI::App*) { return true; }))
    names.push_back(command->get_name());
  return names;
}

/// The command that the arguments chose, as far down as they name one: `agon data convert`.
const CLI::App& chosen_command(const CLI::App& app, std::string& path) {
  const auto chosen = app.get_subcommands();
  path += (path.empty() ? "" : " ") + app.get_name();
  return chosen.empty() ? app : chosen_command(*chosen.front(), path);
}

/// One sentence for what CLI11 could not take, with the nearest word that it could have taken.
std::string explain(const CLI::App& program, const CLI::ParseError& error, const std::vector<std::string>& arguments) {
  std::string path;
  const CLI::App& command = chosen_command(program, path);
  const std::vector<std::string> commands = names_of_commands(command);
  const auto extra =
      dynamic_cast<const CLI::ExtrasError*>(&error) ? program.remaining(true) : std::vector<std::string>{};
  const auto flag =
      std::find_if(extra.begin(), extra.end(), [](const std::string& word) { return word.rfind('-', 0) == 0; });
  if (flag != extra.end()) {
    std::vector<std::string> known;
    for (const CLI::Option* option : command.get_options())
      for (const std::string& name : option->get_lnames()) known.push_back("--" + name);
    const std::string word = flag->substr(0, flag->find('='));
    return fmt::format("{} does not know {}; did you mean {}? {} --help lists its options", path, word,
                       nearest(word, known), path);
  }
  if (!commands.empty()) {
    // The first word after the command's own name that is not one of its commands.
    const auto own = std::find(arguments.begin(), arguments.end(), command.get_name());
    const auto word = std::find_if(own == arguments.end() ? arguments.begin() : own + 1, arguments.end(),
                                   [](const std::string& argument) { return argument.rfind('-', 0) != 0; });
    if (word == arguments.end()) {
      const std::string before = own == arguments.end() && !arguments.empty()
                                     ? fmt::format("{} does not know {} and", path, arguments.front())
                                     : path;
      return fmt::format("{} expects a command: {}", before, listed(commands, "or"));
    }
    return fmt::format("{} has no command \"{}\"; did you mean \"{}\"? There are {}", path, *word,
                       nearest(*word, commands), listed(commands));
  }
  if (!extra.empty())
    return fmt::format("{} does not know what to do with \"{}\"; see {} --help", path, extra.front(), path);
  if (const auto* mismatch = dynamic_cast<const CLI::ArgumentMismatch*>(&error)) {  // "--seed: 1 required S missing"
    const std::string text = mismatch->what();
    return fmt::format("{}: {} expects a value, found none; see {} --help", path, text.substr(0, text.find(':')), path);
  }
  if (dynamic_cast<const CLI::ConversionError*>(&error)) {  // "Could not convert: --size = nan"
    const std::string text = error.what();
    const size_t name = text.find(": "), value = text.find(" = ");
    if (name < value && value != std::string::npos)
      return fmt::format("{} expects a whole number, found {}; see {} --help", text.substr(name + 2, value - name - 2),
                         text.substr(value + 3), path);
  }
  std::string reason = error.what();
  std::replace(reason.begin(), reason.end(), '\n', ' ');
  return fmt::format("{}: {}; see {} --help", path, reason, path);
}

/// A variable that a script forgot to set is not to become a default. Of an option that is given twice the last counts.
void treat_values(CLI::App& command) {
  for (CLI::Option* option : command.get_options()) {
    if (!option->get_lnames().empty() && option->get_expected_max() == 1) option->take_last();
    option->check([name = option->get_name()](const std::string& value) {
      if (value.empty()) fail(ErrorCode::kUsage, "{} is empty, expected a value", name);
      return std::string();
    });
  }
  for (CLI::App* below : command.get_subcommands([](const CLI::App*) { return true; })) treat_values(*below);
}

/// `--set a.b=1 c.d=2` as `--set a.b=1 --set c.d=2`, and so with --plugin. Each takes only one value, because a preset
/// may follow.
std::vector<std::string> with_options_repeated(const std::vector<std::string>& words) {
  const auto is_value = [](const std::string& option, const std::string& word) {
    const size_t equals = word.find('=');
    return option == "--plugin" ? word.ends_with(".so")
                                : equals != word.npos && word.find('.') < equals && word.find('/') > equals;
  };
  std::vector<std::string> all;
  std::string option;  // that more values may follow
  for (const std::string& word : words) {
    const bool has_value = !all.empty() && all.back() != option;
    if (const std::string name = word.substr(0, word.find('=')); name == "--set" || name == "--plugin")
      option = name;
    else if (has_value && !option.empty() && is_value(option, word))
      all.push_back(option);
    else if (has_value)
      option.clear();
    all.push_back(word);
  }
  return all;
}

int run(int count, char** values) {
  CLI::App program("Trains GANs over data that is spread over many workers: MD-GAN and its rivals.", "agon");
  // Newer versions would wrap the examples, unless they are told not to. Commands inherit this.
  const auto keep_lines = [](auto& format) {
    if constexpr (requires { format.enable_footer_formatting(false); }) format.enable_footer_formatting(false);
  };
  keep_lines(*program.get_formatter());
  program.footer(
      "First steps:\n"
      "  agon presets                                      what there is to train\n"
      "  agon train md-gan-ring-mlp                        a first run, without any data, in a minute\n"
      "  agon train md-gan-mnist-mlp --data mnist/         ten workers learn to write digits\n"
      "  agon report runs/md-gan-mnist-mlp-1 --out r.html  its curves, images and traffic");
  program.require_subcommand(1);
  program.set_version_flag("--version", std::string("agon ") + AGON_VERSION);
  for (const auto add :
       {add_train, add_plan, add_check, add_sample, add_export, add_eval, add_extractor, add_data, add_presets,
        add_report, add_sweep, add_compare, add_launch, add_serve, add_join, add_certificates, add_layers, add_info})
    add(program);
  treat_values(program);
  const std::vector<std::string> arguments = with_options_repeated({values + 1, values + count});
  if (arguments.empty()) {
    fmt::print("{}", program.help());
    return 0;
  }
  try {
    program.parse(std::vector<std::string>(arguments.rbegin(), arguments.rend()));
    return 0;
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) return program.exit(error);  // --help, --version
    fail(ErrorCode::kUsage, "{}", explain(program, error, arguments));
  }
}

/// As run(); results that do not get to where stdout leads are lost, and that is a failure.
int run_and_print(int count, char** values) {
  const auto lost = [](int error) {
    fail(ErrorCode::kRun, "the results cannot be printed: {}; send stdout to a place that takes them",
         std::strerror(error));
  };
  int code = 0;
  try {
    code = run(count, values);
  } catch (const std::system_error& error) {  // of fmt::print
    if (!std::ferror(stdout)) throw;
    lost(error.code().value());
  }
  if (std::fflush(stdout) != 0) lost(errno);
  if (std::ferror(stdout)) lost(EIO);
  return code;
}

/// Only training is done by several processes together. What a batch script has set for them is not to stop other
/// commands.
bool is_shared(int count, char** values) {
  const std::string command = count > 1 ? values[1] : "";
  return command == "train" || std::getenv(kLaunchStatus) || mpi_world_size() > 1;
}

/// Waits until the process that speaks for all has printed its error, but no longer than `most`.
void wait_for_first_error(std::chrono::seconds max) {
  using namespace std::chrono_literals;
  const char* path = std::getenv(kLaunchStatus);
  for (auto waited = 0ms; waited < max; waited += 50ms) {
    std::this_thread::sleep_for(50ms);
    struct stat file {};
    if (path && stat(path, &file) == 0 && file.st_size > 0) return std::this_thread::sleep_for(200ms);  // it speaks
  }
}

/// Says why the program ends, and ends the other processes of the run, too. What all of them found, one says.
int leave(int exit_code, const std::string& message, bool all_know = false) {
  std::shared_ptr<Communicator> processes;
  bool met = true;
  try {
    processes = communicator();
  } catch (const Error&) {
    processes = local_communicator(), met = false;
  }
  std::signal(SIGTERM, SIG_DFL);  // the first process may be ending this one already
  if (!processes->is_logging_rank()) wait_for_first_error(std::chrono::seconds(all_know ? 3 : 10));
  const bool first_word = report_exit_code(exit_code);
  const bool is_alone = first_word && (!all_know || std::getenv(kLaunchStatus));  // the first two may be gone
  if ((met && processes->is_logging_rank()) || is_alone) print_stderr("agon: {}\n", message);
  if (processes->size() > 1) processes->abort(exit_code);
  return exit_code;
}

/// Data are mapped into memory, and may be replaced by something shorter meanwhile.
extern "C" void on_bus_error(int) {
  constexpr char kMessage[] =
      "agon: a file that is being read has become shorter, or its disk has failed; "
      "when it is whole again, a run goes on with --resume\n";
  [[maybe_unused]] const ssize_t written = write(STDERR_FILENO, kMessage, sizeof(kMessage) - 1);
  _exit(static_cast<int>(ErrorCode::kData));
}

}  // namespace
}  // namespace agon::cli

int main(int count, char** values) {
  // Or the first files that are opened would take the places of those that are closed. Nothing can be printed to
  // stdout.
  for (const int standard : {0, 1, 2})
    if (fcntl(standard, F_GETFD) < 0) (void)!open("/dev/null", standard == 1 ? O_RDONLY : O_RDWR);
  if (std::getenv(agon::kLaunchStatus))
    prctl(PR_SET_PDEATHSIG, SIGKILL);  // a frozen process, too, ends with its launcher
  std::signal(SIGXFSZ, SIG_IGN);       // a file that grows too large is an error of the write, said in a sentence
  std::signal(SIGBUS, agon::cli::on_bus_error);
  std::signal(SIGCHLD, SIG_DFL);  // who ignores it, which is inherited, never hears that a child has ended
  // Progress and warnings go to stderr: stdout is for results.
  spdlog::set_default_logger(spdlog::stderr_color_mt("agon"));
  spdlog::set_pattern("agon: %v");
  try {
    if (!agon::cli::is_shared(count, values)) agon::set_communicator(agon::local_communicator());
    if (agon::communicator()->rank() != 0) spdlog::set_level(spdlog::level::off);  // the first process speaks for all
    const int code = agon::cli::run_and_print(count, values);
    std::signal(SIGTERM, SIG_IGN);  // of a launcher that finds the end of the run slow
    if (agon::communicator()->rank() == 0) agon::report_exit_code(code);
    if (code == 0) agon::communicator()->wait_for_root();
    return code;
  } catch (const agon::Evicted& error) {
    agon::cli::print_stderr("agon: {}\n", error.what());
    agon::communicator()->abort(error.exit_code());
  } catch (const agon::RootFailure& error) {
    return agon::cli::leave(error.exit_code(), error.what(), /*all_know=*/true);
  } catch (const agon::Error& error) {
    return agon::cli::leave(error.exit_code(), error.what());
  } catch (const std::filesystem::filesystem_error& error) {  // a folder without permission, mostly
    return agon::cli::leave(static_cast<int>(agon::ErrorCode::kData),
                            fmt::format("cannot use {}: {}", error.path1().string(), error.code().message()));
  } catch (const std::system_error& error) {
    const bool limited = error.code() == std::errc::resource_unavailable_try_again;
    return agon::cli::leave(
        static_cast<int>(agon::ErrorCode::kRun),
        limited ? "the system allows no more threads here; `ulimit -u` and `ulimit -v` show its limits"
                : fmt::format("stopped by an error that should not happen, please report it: {}", error.what()));
  } catch (const std::bad_alloc&) {
    return agon::cli::leave(static_cast<int>(agon::ErrorCode::kRun),
                            "the memory of this machine does not suffice; `agon plan` tells what a run needs");
  } catch (const std::exception& error) {
    return agon::cli::leave(
        static_cast<int>(agon::ErrorCode::kRun),
        fmt::format("stopped by an error that should not happen, please report it: {}", error.what()));
  }
}
