#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "datasets/sites.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"

namespace agon {

/// Sites of which only the holdings are known here.
std::vector<Site> elsewhere(const std::vector<DatasetMetadata>& all);

/// Error(kData) if a run with these settings cannot use the data that these sites have: they differ from each other's
/// or from those to score with, or the networks are not made for them.
void check_usable(const Settings& settings, const std::vector<DatasetMetadata>& sites,
                  const std::optional<DataSource>& to_score);

/// What a run over sites is made from at each of its processes.
struct SharedRun {
  Settings settings;
  DataSource data;
  bool resumes = false;  ///< from the newest checkpoint
};

/// What the server tells the sites: its settings, in which workers are at their sites, and everybody's holdings. A site
/// can make its SharedRun from it at any time. `sites` are in the order of their ranks, from 1. Throws Error if there
/// can be no such run.
std::string make_manifest(const std::vector<DatasetMetadata>& sites, const Settings& settings,
                          const std::optional<DataSource>& to_score, bool resumes);

/// Called by all at the same time, and the invitation at all. If making it throws, the server throws that Error, and
/// the sites say the same and end.
std::string broadcast_manifest(Communicator& processes, const std::function<std::string()>& manifest);
std::string receive_manifest(Communicator& processes);

/// The run at the server.
SharedRun shared_run(const std::string& manifest, const std::optional<DataSource>& to_score);
/// Builds the run of the site `own`, which has `rank` and trains on `device`. The manifest (`invitation`) is untrusted.
/// Throws Error(kData) if it is malformed, misstates the site's dataset or workers, or lists an incompatible dataset.
SharedRun shared_run(const std::string& manifest, const Site& own, int rank, const std::string& device);

}  // namespace agon
