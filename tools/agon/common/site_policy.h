// What a site allows a run to do: its privacy budget, the settings that it has agreed to, and its resource limits.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <thread>

#include "algorithms/privacy/ledger.h"
#include "algorithms/train/registration.h"
#include "algorithms/train/trainer.h"
#include "engine/io/audit_log.h"

namespace agon::cli {

/// Binds a site to one run and its settings, across reconnections.
class Consent {
 public:
  /// Creates the consent to the settings with this settings_hash(), or to the first ones offered if it is empty.
  explicit Consent(std::string hash) : hash_(std::move(hash)) {}

  /// Writes the consent to the site's `folder` for this run. Call it after accept_manifest().
  void save(const std::string& folder) const;
  /// Recalls the resolved settings from `folder` if an earlier process saved the same consent there.
  void load(const std::string& folder);

  /// Accepts the server's offer. Throws Error(kUsage) if the site has agreed to another run or other settings.
  void accept_offer(const std::string& run_id, const Settings& offer);
  /// Accepts the settings that the run is about to use. Throws Error(kUsage) unless they follow from the last offer and
  /// the manifest's sites, and equal those of the site's earlier connections.
  void accept_manifest(const RunManifest& manifest, const Settings& resolved);

 private:
  std::string hash_;
  std::string run_id_;
  std::optional<Settings> offer_;
  std::optional<Settings> resolved_;
};

/// Holds what a run costs one site.
struct SiteCost {
  double memory = 0;          ///< bytes for models, optimizer state and activations
  double disk = 0;            ///< bytes for checkpoints and the final generator
  double sent = 0;            ///< bytes over the whole run
  double received = 0;        ///< bytes over the whole run
  int64_t iterations = 0;     ///< run.iterations
  int64_t private_steps = 0;  ///< DP-SGD steps of a worker over the whole run; 0 without DP-SGD
  double release_noise = 0;   ///< noise multiplier of a worker's one release; 0 if there is none, or if it was made
  double epsilon = 0;         ///< of this run alone, at its worker with the fewest samples
  double delta = 0;           ///< privacy.delta; 0 without differential privacy
};
/// Estimates the cost of `run` at the site `own` by a dry run, which takes up to seconds. Unless `whole_run`, it covers
/// only the first iterations, which suffices for memory and disk. Throws Error(kUsage) for invalid settings.
SiteCost estimate_site_cost(const RunSetup& run, const DatasetMetadata& own, bool whole_run);

/// Holds the resources that a site grants a run.
struct SiteLimits {
  int64_t memory = int64_t{2} << 30;  ///< bytes, in addition to the dataset
  int64_t disk = int64_t{512} << 20;  ///< bytes
  int threads = 0;                    ///< 0: half of the available cores

  /// Throws Error(kUsage) if `cost` exceeds a limit.
  void check(const SiteCost& cost) const;
};

/// Returns the bytes that this process keeps in memory, without mapped files.
int64_t resident_bytes();
/// Returns the total size of the files in `folder`, in bytes.
int64_t folder_bytes(const std::string& folder);

/// Ends the process if it exceeds one of SiteLimits after all, because estimates can be wrong.
class Watchdog {
 public:
  /// Starts comparing `used` with `limit`, both in bytes, 50 times a second. `resource` is "memory" or "disk".
  Watchdog(const char* resource, int64_t limit, std::function<int64_t()> used, AuditLog log);

 private:
  std::jthread thread_;
};

/// Makes this thread, and all that it starts later, treat denormal numbers as zero. x86 processors are many times
/// slower on them, so a server could choose weights that reveal an image by the duration of a step (Andrysco et al.
/// 2015).
void flush_denormals();

/// Enforces --max-epsilon: lets only accounted Gaussian mechanisms read a site's data.
class PrivacyPolicy {
 public:
  /// Opens a ledger in `folder` for each dataset of `site`. Replaces the class counts in its metadata with noisy ones,
  /// and removes the checksums. Throws like PrivacyLedger.
  PrivacyPolicy(Site& site, PrivacyBudget budget, const std::string& folder, AuditLog log);

  /// Throws Error(kUsage) unless `settings` turn on differential privacy.
  void require_mechanism(const Settings& settings) const;

  /// Holds the effect of a run on the budget. All numbers are those of the worker that is worst off.
  struct Forecast {
    double spent = 0;        ///< epsilon so far
    double final = 0;        ///< epsilon after the whole run
    int64_t iterations = 0;  ///< last iteration that the budget allows
  };
  /// Returns the forecast for a run that has completed `iteration`. Throws Error(kUsage) if the run is not
  /// private, or if the budget does not allow a single iteration.
  Forecast check(const Settings& settings, const SiteCost& cost, int64_t iteration);

  /// Makes every mechanism of `trainer` pay first. Sets `stop` shortly before the budget ends, and makes the step
  /// throw Error(kRun) when it has. `purpose` is as in PrivacyLedger::spend().
  void guard(Trainer& trainer, const Forecast& forecast, const std::string& purpose, std::atomic<bool>& stop);
  /// Gives back the steps that were reserved but not taken, and returns the epsilon spent.
  double settle();

  /// Returns the budget.
  const PrivacyBudget& budget() const { return budget_; }

 private:
  const PrivacyBudget budget_;
  const AuditLog log_;
  std::vector<int64_t> sizes_;         // [local workers]
  std::deque<PrivacyLedger> ledgers_;  // [local workers]
};

}  // namespace agon::cli
