// agon report: writes an HTML report of one or more runs.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <memory>
#include <thread>

#include "algorithms/checkpoint/run_files.h"
#include "engine/io/files.h"
#include "engine/io/folder.h"
#include "engine/parts.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/options.h"
#include "tools/app/outputs.h"
#include "tools/report/record.h"
#include "tools/report/report_page.h"

namespace agon::cli {
namespace {

/// Returns true if a process keeps its status in the folder, or holds its lock and has not written its final summary.
bool is_running(const std::string& run) {
  if (is_locked(Folder(run) / kStatusLockFile)) return app::read_status(run).is_live();
  if (!Folder(run).is_locked()) return false;
  return !Folder(run).has("summary.json") || read_summary(run).value("interrupted", true);
}

/// Writes the report. With `follow`, rewrites it until all runs have finished; the final page does not auto-reload.
void report(const std::vector<std::string>& paths, const std::string& out, bool follow) {
  constexpr int kSeconds = 5;
  static std::atomic<bool> stop_requested = false;
  for (const int signal : {SIGINT, SIGTERM})
    if (follow) std::signal(signal, [](int) { stop_requested = true; });
  ShapeCache shapes;
  for (bool first = true;; first = false) {
    const bool again = follow && !stop_requested &&
                       std::any_of(paths.begin(), paths.end(), is_running);  // Check before reading the runs.
    write_atomically(out, report_page(read_runs(paths, shapes, terminal()), again ? kSeconds : 0));
    if (first) print_stdout("wrote {}{}\n", out, again ? "; updating it until the runs finish (Ctrl-C to stop)" : "");
    if (!again) return;
    std::fflush(stdout);
    for (int tenths = 0; tenths < 10 * kSeconds && !stop_requested; ++tenths)
      std::this_thread::sleep_for(std::chrono::milliseconds(100));
  }
}

void add_report(CLI::App& program) {
  struct Arguments {
    std::vector<std::string> runs;
    std::string out;
    bool follow = false;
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
  command->add_flag("--follow", arguments->follow,
                    "Update the page every five seconds until the runs finish; browsers reload it automatically");
  add_trust_options(*command);
  add_rights_options(*command);
  add_force_flag(*command);
  command->footer("Example:\n  agon report runs/md-gan-mnist-mlp-1 runs/fl-gan-mnist-mlp-1 --out compared.html");
  command->callback([arguments] {
    if (!arguments->out.ends_with(".html") && !arguments->out.ends_with(".htm"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", arguments->out);
    check_may_replace(arguments->out, terminal());
    report(arguments->runs, arguments->out, arguments->follow);
  });
}

const CommandRegistration kReportCommand("report", add_report);

}  // namespace
}  // namespace agon::cli
