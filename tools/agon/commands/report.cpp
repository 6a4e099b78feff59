// agon report: a page about one run, or several compared.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <map>
#include <memory>
#include <set>
#include <thread>

#include "algorithms/train/plan.h"
#include "engine/io/files.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/record.h"
#include "tools/agon/report/report_page.h"

namespace agon::cli {
namespace {

/// Shapes of data, by where they are: to read them takes long.
using Shapes = std::map<std::string, DataShape>;

ReportedRun reported(const std::string& path, Shapes& shapes) {
  ReportedRun run{.record = read_record(path)};
  run.label = run.record.name;
  std::vector<std::string> as_far;
  if (run.record.summary)
    as_far.push_back(
        fmt::format("run.iterations={}", std::max<int64_t>(1, run.record.summary->value("iterations", int64_t{1}))));
  run.settings = recorded_settings(path);
  try {
    // The crash schedule "auto" depends on I, so only a run that was cut short is planned for fewer iterations.
    const bool whole = !run.record.summary || !run.record.summary->value("interrupted", false);
    const Settings settings = settings_of_run(path, whole ? std::vector<std::string>{} : as_far);
    const std::string data = settings.text("data.path") + "\n" + settings.text("data.sites");
    if (!shapes.contains(data)) shapes[data] = data_shape(settings);
    run.plan = plan(settings, shapes[data]);
  } catch (const Error& error) {
    run.plan_note = error.what();
  }
  return run;
}

/// Who trains holds a lock, and says in the summary that the run has ended.
bool goes_on(const std::string& run) {
  if (!is_locked(run + "/.lock")) return false;
  return !std::filesystem::exists(run + "/summary.json") || read_summary(run).value("interrupted", true);
}

std::vector<ReportedRun> read_runs(const std::vector<std::string>& paths, Shapes& shapes) {
  std::vector<ReportedRun> runs;
  std::set<std::string> labels;
  for (const std::string& path : paths) {
    runs.push_back(reported(path, shapes));
    if (!labels.insert(runs.back().label).second) labels.insert(runs.back().label = path);
  }
  return runs;
}

/// Writes the page, and if it is to follow its runs, again and again until all have ended. The last one does not reload
/// itself.
void report(const std::vector<std::string>& paths, const std::string& out, bool follow) {
  constexpr int kSeconds = 5;
  static std::atomic<bool> stops = false;
  for (const int signal : {SIGINT, SIGTERM})
    if (follow) std::signal(signal, [](int) { stops = true; });
  Shapes shapes;
  for (bool first = true;; first = false) {
    const bool again =
        follow && !stops && std::any_of(paths.begin(), paths.end(), goes_on);  // looked at before what they say
    write_atomically(out, report_page(read_runs(paths, shapes), again ? kSeconds : 0));
    if (first)
      fmt::print("written {}{}\n", out, again ? "; it follows the runs until they have ended, or until Ctrl-C" : "");
    if (!again) return;
    std::fflush(stdout);
    for (int tenths = 0; tenths < 10 * kSeconds && !stops; ++tenths)
      std::this_thread::sleep_for(std::chrono::milliseconds(100));
  }
}

}  // namespace

void add_report(CLI::App& program) {
  struct Arguments {
    std::vector<std::string> runs;
    std::string out;
    bool follow = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("report", "A web page with curves, images and traffic of runs");
  command->add_option("RUN", arguments->runs, "Run folders; several are compared")->required();
  command->add_option("--out", arguments->out, "The page to write, self-contained")
      ->check(check_writable)
      ->type_name("FILE.html")
      ->required();
  command->add_flag("--follow", arguments->follow,
                    "Write it anew every few seconds until the runs have ended; browsers reload it");
  add_plugin_option(*command);
  command->footer("Example:\n  agon report runs/md-gan-mnist-mlp-1 runs/fl-gan-mnist-mlp-1 --out compared.html");
  command->callback([arguments] {
    if (!arguments->out.ends_with(".html") && !arguments->out.ends_with(".htm"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", arguments->out);
    report(arguments->runs, arguments->out, arguments->follow);
  });
}

}  // namespace agon::cli
