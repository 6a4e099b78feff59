// agon check: the conformance test of algorithms, agon's own and anybody's.
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <csignal>
#include <cstdio>
#include <memory>

#include "algorithms/train/conformance.h"
#include "algorithms/train/trainer.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/sources.h"

namespace agon::cli {
namespace {

/// What is being tried, for on_crash().
std::string trial;  // NOLINT: a signal handler reads it

/// An algorithm is somebody's own code, which may crash.
extern "C" void on_crash(int) {
  [[maybe_unused]] const ssize_t written = write(STDOUT_FILENO, trial.data(), trial.size());
  _exit(static_cast<int>(ErrorCode::kRun));
}

void check_algorithm(const std::string& name, std::vector<std::string> assignments) {
  assignments.insert(assignments.begin(), "algorithm.name=" + name);
  resolve_settings("", "agon check", assignments);  // nothing is tried if there is no such algorithm
  for (const int signal : {SIGSEGV, SIGBUS, SIGFPE, SIGABRT}) std::signal(signal, on_crash);
  size_t failed = 0;
  for (const Requirement& requirement : requirements()) {
    trial = fmt::format(
        "FAILED  {}: the algorithm crashed; it may use an index that is too large, or divide by the number of workers "
        "in this process, which can be 0\n",
        requirement.description);
    const std::string finding = requirement.check(assignments);
    failed += !finding.empty();
    fmt::print("{}  {}{}{}\n", finding.empty() ? "ok    " : "FAILED", requirement.description,
               finding.empty() ? "" : ": ", finding);
    std::fflush(stdout);
  }
  if (failed > 0)
    fail(ErrorCode::kRun, "algorithm \"{}\" does not do {} of the {} things that every algorithm must do", name, failed,
         requirements().size());
}

}  // namespace

void add_check(CLI::App& program) {
  struct Arguments {
    std::string name;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("check", "Tests whether an algorithm does what every algorithm must do");
  command->add_option("ALGORITHM", arguments->name, "Its name, as in algorithm.name")->required();
  command->add_option("--set", arguments->assignments, "Sets one key of all trials; repeatable")
      ->allow_extra_args(false)
      ->type_name("KEY=VALUE");
  add_plugin_option(*command);
  command->footer(
      "Examples:\n"
      "  agon check md-gan\n"
      "  agon check mine --plugin build/libmine.so\n"
      "It trains small networks for some seconds, and says of each thing what came out.");
  command->callback([arguments] { check_algorithm(arguments->name, arguments->assignments); });
}

}  // namespace agon::cli
