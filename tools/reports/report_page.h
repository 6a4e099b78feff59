// Builds the HTML page of `agon report`.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include <nlohmann/json.hpp>

#include "algorithms/train/plan.h"
#include "algorithms/train/run_folder.h"
#include "tools/app/frontend.h"
#include "tools/reports/status/status.h"

namespace agon::cli {

/// Holds everything that a report shows about one run.
struct ReportedRun {
  RunRecord record;
  std::string label;                     ///< Unique among the runs of a report.
  nlohmann::json settings;               ///< Resolved settings by section: {"run": {"seed": 1, ...}, ...}.
  nlohmann::json plan;                   ///< Result of plan() for the completed iterations; null if planning failed.
  std::string plan_note;                 ///< Error message if planning failed.
  std::optional<app::RunStatus> status;  ///< Empty without a readable status.json.
  bool has_metrics = true;  ///< False for a site, or a server that has not trained yet: both have only a status.
};

/// Reads the run folders at `paths`, and plans their runs. Throws Error(kData) if one is not a run folder.
std::vector<ReportedRun> read_runs(const std::vector<std::string>& paths, const app::Frontend& frontend);

/// Returns the keys whose values differ between runs, each with its TOML value in every run ("–" if a run lacks it).
std::vector<std::pair<std::string, std::vector<std::string>>> differing_settings(
    const std::vector<nlohmann::json>& settings);

/// Returns a self-contained HTML report: inline SVG charts, embedded images, light and dark themes. Only Lipizzaner's
/// dashboard has a script.
std::string report_page(const std::vector<ReportedRun>& runs);

/// Returns the settings of the run in `folder`, with its code_of_run() as the extra key run.code, so that the runs of
/// two builds of a plugin or program count as different. Throws like recorded_settings().
nlohmann::json compared_settings(const std::string& folder);

}  // namespace agon::cli
