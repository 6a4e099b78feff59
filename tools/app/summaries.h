// The server's side of agon summarize: checks the sites' files, and turns them into the data of a run.
#pragma once

#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/mean_embedding/data_summary.h"
#include "engine/config/settings.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Returns the folder in which the run in `folder` keeps summaries.
inline std::string summary_folder(const std::string& folder) { return folder + "/summaries"; }

/// Holds the result of open_summaries().
struct OpenedSummaries {
  DataSource data;
  std::vector<DataSummary> accepted;  ///< as they were sent

  /// Copies the accepted files to the summary_folder() of a new run, atomically. Throws Error(kRun) on failure.
  void keep_in(const std::string& folder) const;
};

/// Reads the untrusted files at `paths`, which may be folders, and adds up those of each secure aggregation. Refuses,
/// with a warning that names it, each that is damaged, implausible or a duplicate, or that does not fit `settings` or
/// the majority. If `authority` names the certificate of a CA, also refuses those that none of its sites has signed.
/// Sets the keys that describe the summaries and their guarantee. Throws Error(kData) if no summary is left.
OpenedSummaries open_summaries(const std::vector<std::string>& paths, const std::string& authority, Settings& settings,
                               const std::optional<DataSource>& eval_data, const Frontend& frontend);

/// Returns whether the run in `folder` has kept the summaries of all its sites.
bool has_all_summaries(const std::string& folder);

/// Returns the data with which that run resumes in one process, and changes `settings` to suit. Throws Error(kData) if
/// a file is damaged.
DataSource kept_summaries(const std::string& folder, Settings& settings, const std::optional<DataSource>& eval_data,
                          const Frontend& frontend);

/// Returns the sites, without data, that `agon serve` has recorded in a run folder; none for other runs.
std::vector<Site> served_sites(const std::string& folder);

}  // namespace agon::app
