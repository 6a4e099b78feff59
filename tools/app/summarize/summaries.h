// The server's side of agon summarize: checks the sites' files, and turns them into the data of a run.
#pragma once

#include <string>
#include <vector>

#include "algorithms/privacy/data_summary.h"
#include "engine/config/settings.h"
#include "tools/app/frontend.h"
#include "tools/app/summary_training.h"

namespace agon::app {

/// Reads the untrusted files at `paths`, which may be folders. Refuses, with a warning that names it, each that is
/// damaged, implausible, a duplicate or not signed by a site of `authority`, or that does not fit `settings` or the
/// majority. Throws Error(kData) if no summary is left.
std::vector<DataSummary> screen_summaries(const std::vector<std::string>& paths, const SummaryAuthority& authority,
                                          const Settings& settings, const Frontend& frontend);

/// Returns the data of a run on `summaries`, with those of each secure aggregation added up. Sets the keys that
/// describe them and their guarantee.
DataSource summaries_data_source(std::vector<DataSummary> summaries, Settings& settings, const Frontend& frontend);

/// Copies `summaries` to the summary_folder() of a new run, atomically. Throws Error(kRun) on failure.
void keep_summaries(const std::vector<DataSummary>& summaries, const std::string& folder);
/// Returns the summaries that the run in `folder` has kept; none for other runs. Throws Error(kData) if one is damaged.
std::vector<DataSummary> kept_summaries(const std::string& folder, const Settings& settings, const Frontend& frontend);

}  // namespace agon::app
