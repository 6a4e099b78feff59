// What a site allows a run to do: the settings that it has agreed to, and its resource limits.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <string>
#include <thread>

#include "tools/app/frontend.h"
#include "tools/sites/audit_log.h"
#include "tools/sites/registration.h"

namespace agon::app {

/// Binds a site to one server, one run and its settings, across reconnections.
class Consent {
 public:
  /// Creates the consent to the settings with this settings_hash(), or to the first ones offered if it is empty.
  Consent(std::string server, std::string hash) : server_(std::move(server)), hash_(std::move(hash)) {}

  /// Writes the consent to the site's `folder` for this run. Call it after accept_manifest().
  void save(const std::string& folder) const;
  /// Restores the resolved settings from `folder` if an earlier process has saved the same consent there. Throws
  /// Error(kUsage) if the folder was written for another server: a run's ID is known to all its sites, so it does not
  /// prove that the server is the same.
  void load(const std::string& folder);

  /// Accepts the server's offer. Throws Error(kUsage) if the site has agreed to another run or other settings.
  void accept_offer(const std::string& run_id, const Settings& offer);
  /// Accepts the settings that the run is about to use. Throws Error(kUsage) unless they follow from the last offer and
  /// the manifest's sites, and equal those of the site's earlier connections.
  void accept_manifest(const RunManifest& manifest, const Settings& resolved);

 private:
  std::string server_;  // HOST:PORT
  std::string hash_;
  std::string run_id_;
  std::optional<Settings> offer_;
  std::optional<Settings> resolved_;
};

/// Holds what a run costs one site.
struct SiteCost {
  double memory = 0;    ///< bytes for models, optimizer state and activations
  double disk = 0;      ///< bytes for checkpoints and the final generator
  double sent = 0;      ///< bytes over the whole run
  double received = 0;  ///< bytes over the whole run
  /// Describes what the site sends: the kinds of messages of a built-in algorithm, or every tensor that a user's own
  /// program may send.
  std::set<std::string> outgoing = {};
};
/// Estimates the cost of `run` at the site `own` by a dry run, which takes up to seconds. Unless `whole_run`, it covers
/// only the first iterations, which suffices for memory and disk. Throws Error(kUsage) for invalid settings.
SiteCost estimate_site_cost(const RunSetup& run, const DatasetMetadata& own, bool whole_run);

/// Holds the resources that a site grants a run.
struct SiteLimits {
  int64_t memory = int64_t{2} << 30;  ///< bytes, in addition to the dataset
  int64_t disk = int64_t{512} << 20;  ///< bytes, for the run's folder and the audit log
  int threads = 0;                    ///< 0: half of the available cores

  /// Throws Error(kUsage) if `cost` exceeds a limit.
  void check(const SiteCost& cost) const;
};

/// Returns the bytes that this process keeps in memory, without mapped files.
int64_t resident_bytes();
/// Returns the total size of the files in `folder`, in bytes.
int64_t folder_bytes(const std::string& folder);

/// Exits the process if its measured memory or disk use exceeds a limit of SiteLimits, because estimates can be wrong.
class Watchdog {
 public:
  /// Starts comparing `used` with `limit`, both in bytes, 50 times a second. `resource` is "memory" or "disk".
  Watchdog(const char* resource, int64_t limit, const std::function<int64_t()>& used, const AuditLog& log,
           const Frontend& frontend);

 private:
  std::jthread thread_;
};

}  // namespace agon::app
