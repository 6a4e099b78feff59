// agon report: writes an HTML report of one or more runs.
#include <CLI/CLI.hpp>
#include <memory>

#include "engine/io/files.h"
#include "engine/parts.h"
#include "kernels/error.h"
#include "tools/app/outputs.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/reports/report_page.h"

namespace agon::cli {
namespace {

void add_report(CLI::App& program) {
  struct Arguments {
    std::vector<std::string> runs;
    std::string out;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      program.add_subcommand("report", "Write an HTML report with the curves, samples and traffic of runs");
  command->add_option("RUN", arguments->runs, "Run folders, which share the same charts, or a site's folder")
      ->required();
  command->add_option("--out", arguments->out, "Output file, a self-contained HTML page")
      ->check(writable)
      ->type_name("FILE.html")
      ->required();
  add_trust_options(*command);
  add_rights_options(*command);
  add_force_flag(*command);
  command->footer("Example:\n  agon report runs/md-gan-mnist-mlp-1 runs/fl-gan-mnist-mlp-1 --out compared.html");
  command->callback([arguments] {
    if (!arguments->out.ends_with(".html") && !arguments->out.ends_with(".htm"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", arguments->out);
    const OutputCheck check = check_may_replace(arguments->out, terminal());
    write_atomically(arguments->out, report_page(read_runs(arguments->runs, terminal())));
    print_stdout("wrote {}\n", arguments->out);
  });
}

const CommandRegistration kReportCommand("report", add_report);

}  // namespace
}  // namespace agon::cli
