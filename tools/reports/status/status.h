// The status of a run, a server or a site, as `agon status` shows it (docs/reference/run-folder.md).
#pragma once

#include <cstdint>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

namespace agon::app {

/// Describes one site of a run.
struct SiteStatus {
  std::string name;
  /// Is "awaited" before the site connects, "connected", "lost" if the connection broke during training, "disconnected"
  /// if it ended at another time, or "local" in a run without a server.
  std::string state = "awaited";
  std::string data = {};       ///< See describe_site(); empty until the site is known.
  int64_t workers = 0;         ///< 0 until training starts. Workers are numbered in the order of the sites.
  int64_t sent_bytes = 0;      ///< Training messages from this site.
  int64_t received_bytes = 0;  ///< Training messages to this site.
};

/// Holds the status of a run as one process sees it. It contains nothing that was computed from samples.
struct RunStatus {
  std::string role = "train";  ///< "train", "server" or "site"
  /// Is "starting", "connecting" (a site to its server), "waiting" (for sites) or "training" while the process lives,
  /// and then "finished", "interrupted", "failed" or "killed".
  std::string state = "starting";
  std::string error;       ///< Why the run has failed.
  double updated = 0;      ///< Time of the latest change, in seconds since 1970.
  std::string address;     ///< HOST:PORT of the server.
  std::string run_folder;  ///< At a site: the subfolder for the run, with its checkpoints and generator.
  std::string algorithm;   ///< Empty until training starts.
  int64_t iteration = 0;   ///< Iterations completed.
  int64_t iterations = 0;  ///< Iterations planned; 0 until they are known.
  std::optional<double> iterations_per_second;
  std::optional<double> seconds_left;  ///< Only while training.
  int64_t traffic_bytes = 0;           ///< Training messages of all participants; at a site, its own.
  int64_t expected_sites = 0;          ///< On a server: --sites. It may know more or fewer names while it waits.
  std::vector<SiteStatus> sites;       ///< A site lists only itself.
  std::vector<std::string> classes;    ///< Names, in the order of their labels; at a site, its own.

  /// Returns whether `state` is that of a running process.
  bool is_live() const;
  /// Returns the number of sites in the state "connected".
  int64_t connected_sites() const;
  /// Returns the sites that a waiting server lacks, as in "b and c", "b and 1 more", "1 of b and c" or "2 more".
  std::string awaited_sites() const;
  /// Returns everything but the sites as rows of a name and a value, for people.
  std::vector<std::vector<std::string>> rows() const;
  /// Returns a table of the sites for people, with a header. It is empty without sites.
  std::vector<std::vector<std::string>> site_rows() const;
  /// Returns the status as `agon status --json` prints it: all fields, with null for empty optionals, and "live".
  nlohmann::json to_json() const;
};

/// Returns the status of the output folder of train(), serve() or join(), which may be in use. A process that has ended
/// without recording it is "killed". Throws Error(kData) if the folder holds no run (yet), or cannot be read.
RunStatus read_status(const std::string& folder);

/// Returns the status as of a run's last checkpoint, from config.toml, summary.json and failure.txt in `folder`.
/// Ignores status.json. Throws Error(kData) if a file is damaged.
RunStatus checkpoint_status(const std::string& folder);

}  // namespace agon::app
