// Builds Lipizzaner's dashboard (Schmiedlechner et al. 2018, Figure 2) for `agon report`.
#pragma once

#include <vector>

#include "tools/reports/html.h"
#include "tools/reports/report_page.h"

namespace agon::cli {

/// Returns a dashboard for each Lipizzaner run, with their style sheet and script, or nothing without such a run. A
/// dashboard shows the grid as a heat map with a slider over epochs, and the history of the selected cell. Throws
/// Error(kData) if a run's settings do not describe a grid.
Html lipizzaner_dashboards(const std::vector<ReportedRun>& runs);

}  // namespace agon::cli
