// agon check: runs the conformance tests on a built-in or plugin algorithm.
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <csignal>
#include <cstdio>
#include <memory>

#include "algorithms/core/registry.h"
#include "algorithms/train/conformance.h"
#include "algorithms/train/trainer.h"
#include "kernels/error.h"
#include "tools/app/train/train.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

/// Printed by on_crash(); names the current test.
std::string crash_message;  // NOLINT: a signal handler reads it

/// Reports a crash in the algorithm under test as a failed test.
extern "C" void on_crash(int) {
  [[maybe_unused]] const ssize_t written = write(STDOUT_FILENO, crash_message.data(), crash_message.size());
  _exit(static_cast<int>(ErrorCode::kRun));
}

/// Runs the conformance `checks` of the algorithm `name`, and prints ok or FAILED for each. `run` executes one check,
/// and returns what was violated, or "" if it passed. Throws Error(kRun) if any check has failed.
void run_checks(const std::string& name, const std::vector<ConformanceCheck>& checks,
                const std::function<std::string(const ConformanceCheck&)>& run) {
  for (const int signal : {SIGSEGV, SIGBUS, SIGFPE, SIGABRT}) std::signal(signal, on_crash);
  size_t failed = 0;
  for (const ConformanceCheck& requirement : checks) {
    crash_message = fmt::format(
        "FAILED  {}: the algorithm crashed; look for an out-of-range index, or a division by the number of local "
        "workers, which can be 0\n",
        requirement.description);
    const std::string violation = run(requirement);
    if (!violation.empty()) ++failed;
    print_stdout("{}  {}{}{}\n", violation.empty() ? "ok    " : "FAILED", requirement.description,
                 violation.empty() ? "" : ": ", violation);
    std::fflush(stdout);
  }
  if (failed > 0)
    fail(ErrorCode::kRun, "algorithm \"{}\" failed {} of {} conformance tests", name, failed, checks.size());
}

/// Runs the conformance tests that apply to a program with networks of its own, with three workers.
void check_own_networks(SettingsArguments arguments) {
  arguments.assignments.insert(arguments.assignments.begin(), "world.workers=3");
  const std::pair<Settings, DataSource> run = settings_and_data(arguments, terminal());
  std::vector<ConformanceCheck> checks = conformance_checks();
  std::erase_if(checks, [](const ConformanceCheck& test) { return !test.run_program; });
  run_checks(algorithm_of(run.first).name, checks,
             [&](const ConformanceCheck& test) { return test.check_program(run.first, run.second); });
}

void check_algorithm(const std::string& name, std::vector<std::string> assignments) {
  assignments.insert(assignments.begin(), "algorithm.name=" + name);
  const Settings settings = resolve_settings("", "agon check", assignments);  // Fails early on an unknown key.
  if (!uses_gan(settings))
    return check_own_networks(
        {.source = name, .assignments = assignments, .data = settings.text("data.path").empty() ? "strokes" : ""});
  run_checks(name, conformance_checks(), [&](const ConformanceCheck& test) { return test.check(assignments); });
}

void add_check_of_program(CLI::App& program) {
  const auto arguments = std::make_shared<SettingsArguments>();
  CLI::App* command = program.add_subcommand("check", "Test that the results do not depend on processes or resuming");
  add_settings_options(*command, *arguments);
  for (const char* flag : {"--iterations", "--minutes"}) command->remove_option(command->get_option(flag));
  command->footer("Trains for a few iterations with three workers, and prints ok or FAILED for each test.");
  command->callback([arguments] { check_own_networks(*arguments); });
}

/// Adds `agon check`. In a user's own training program, the command tests that program instead of a named algorithm.
void add_check(CLI::App& program) {
  if (main_program()) return add_check_of_program(program);
  struct Arguments {
    std::string name;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("check", "Run the conformance tests on an algorithm");
  command->add_option("ALGORITHM", arguments->name, "Name of the algorithm, as in algorithm.name")->required();
  command->add_option("--set", arguments->assignments, "Override a key in all tests (repeatable)")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_trust_options(*command);
  command->footer(
      "Trains small networks for a few seconds, and prints ok or FAILED for each test.\n"
      "Examples:\n"
      "  agon check md-gan\n"
      "  agon check mine --plugin build/libmine.so");
  command->callback([arguments] { check_algorithm(arguments->name, arguments->assignments); });
}

const CommandRegistration kCheckCommand("check", add_check);

}  // namespace
}  // namespace agon::cli
