// agon status: shows the state of a run, a server or a site.
#include "tools/reports/status/status.h"

#include <CLI/CLI.hpp>
#include <nlohmann/json.hpp>

#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

void add_status(CLI::App& program) {
  const auto folder = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand("status", "Show the state, sites and progress of a run, live or ended");
  command->add_option("RUN", *folder, "Output folder (--out) of agon train, agon serve or agon join")->required();
  const auto as_json = add_json_flag(*command, "Print the status as JSON");
  command->footer(
      "The exit code is 0 whatever the state is, and 3 if RUN holds no run.\n\n"
      "Example:\n  agon status runs/md-gan-mnist-mlp-1");
  command->callback([=] {
    const app::RunStatus status = app::read_status(*folder);
    if (*as_json) return print_stdout("{}\n", json_text(status.to_json()));
    for (const auto& row : status.rows()) print_stdout("{:<11}{}\n", row[0], row[1]);
    if (!status.sites.empty()) print_stdout("\n{}", format_table(status.site_rows()));
  });
}

const CommandRegistration kStatusCommand("status", add_status);

}  // namespace
}  // namespace agon::cli
