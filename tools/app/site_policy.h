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

#include "algorithms/privacy/budget_guard.h"
#include "algorithms/privacy/ledger.h"
#include "algorithms/train/trainer.h"
#include "engine/io/audit_log.h"
#include "tools/app/frontend.h"
#include "tools/app/registration.h"

namespace agon::app {

/// Holds the value of --consent, HASH or HASH:EPSILON. The settings alone do not fix a site's epsilon, which also
/// depends on the other sites, so the value includes the cap that --check has shown.
struct ConsentTerms {
  std::string hash;               ///< see settings_hash(); empty without --consent
  std::optional<double> epsilon;  ///< the most that the run may spend

  /// Parses `text`. Throws Error(kUsage) if its epsilon is not a positive number.
  static ConsentTerms parse(const std::string& text);
  /// Returns the value for --consent, with epsilon rounded up to four digits.
  std::string text() const;
};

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
  double memory = 0;               ///< bytes for models, optimizer state and activations
  double disk = 0;                 ///< bytes for checkpoints and the final generator
  double sent = 0;                 ///< bytes over the whole run
  double received = 0;             ///< bytes over the whole run
  int64_t iterations = 0;          ///< run.iterations
  int64_t private_steps = 0;       ///< DP-SGD steps of a worker over the whole run; 0 without DP-SGD
  double release_noise = 0;        ///< noise multiplier of a worker's one release; 0 if there is none
  double epsilon = 0;              ///< of this run alone, at its worker with the fewest samples
  double delta = 0;                ///< privacy.delta; 0 without differential privacy
  double epsilon_replace = 0;      ///< like `epsilon`, for replacing a sample
  double replace_sensitivity = 2;  ///< of the release; see GaussianMechanism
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

/// Ends the process if it exceeds one of SiteLimits after all, because estimates can be wrong.
class Watchdog {
 public:
  /// Starts comparing `used` with `limit`, both in bytes, 50 times a second. `resource` is "memory" or "disk".
  Watchdog(const char* resource, int64_t limit, std::function<int64_t()> used, AuditLog log, const Frontend& frontend);

 private:
  std::jthread thread_;
};

/// Makes this thread, and all that it starts later, treat denormal numbers as zero. x86 processors are many times
/// slower on them, so a server could choose weights that reveal an image by the duration of a step (Andrysco et al.
/// 2015).
void flush_denormals();

/// Returns the folder for what must outlive a cleaned cache. Throws Error(kUsage), which recommends `flag`, without
/// one.
std::string state_folder(const char* flag);

struct AdminPolicy;

/// Holds the arguments with which a site states its privacy budget.
struct BudgetArguments {
  std::optional<double> max_epsilon;  ///< Over all runs. Either this or `trust_server` is required.
  std::optional<double> delta;
  std::string unit = "auto";  ///< As privacy.unit.
  std::string ledger;         ///< Folder that records the spent budget.
  bool trust_server = false;

  /// Replaces the arguments that are weaker than `policy`, and returns the changes as flags.
  std::vector<std::string> apply(const AdminPolicy& policy);
  /// Throws Error(kUsage) if the arguments are incomplete or contradict each other.
  void check() const;
  /// Returns what a site with `max_epsilon` tells about its data. Warns if it names rare classes. Throws Error(kUsage)
  /// if the unit is "group" and the data have none.
  DatasetMetadata public_metadata(const DatasetMetadata& site, const Frontend& frontend) const;
  /// Returns the budget of the site with this public metadata. Throws Error(kUsage) if delta is too large.
  PrivacyBudget budget(const DatasetMetadata& site) const;
  /// Returns `ledger`, or its default.
  std::string ledger_folder() const { return ledger.empty() ? state_folder("--ledger") + "/ledger" : ledger; }
};

/// Enforces --max-epsilon and --max-run-epsilon: lets only accounted Gaussian mechanisms read a site's data.
class PrivacyPolicy final : public BudgetGuard {
 public:
  /// Bounds the DP-SGD steps that a run may repeat after crashes, as a fraction of those that it plans.
  static constexpr double kCrashAllowance = 0.1;

  /// Opens a ledger in `folder` for each dataset of `site`, and becomes its Site::budget. The site's metadata must be
  /// BudgetArguments::public_metadata().
  /// Without `max_run_epsilon`, a run may spend what it plans, plus kCrashAllowance, up to ConsentTerms::epsilon.
  /// Throws like PrivacyLedger.
  static std::shared_ptr<PrivacyPolicy> attach(Site& site, PrivacyBudget budget, std::optional<double> max_run_epsilon,
                                               const std::string& folder, AuditLog log);

  /// Throws Error(kUsage) unless `settings` turn on differential privacy.
  void require_mechanism(const Settings& settings) const;
  /// Throws Error(kUsage) if the server could still choose the run's epsilon after the site has agreed to `offer`.
  void require_known_epsilon(const Settings& offer) const;

  /// Holds the effect of a run on the budget. All numbers are those of the worker that is worst off.
  struct Forecast {
    double spent = 0;            ///< epsilon so far
    double final = 0;            ///< epsilon after the whole run
    double run_limit = 0;        ///< the most that this run alone may spend, with repeated iterations
    int64_t iterations = 0;      ///< last iteration that the limits allow
    std::string limit = {};      ///< the flag that ends the run early; empty if none does
    double final_replace = 0;    ///< like `final`, for replacing a sample
    std::string unit = "image";  ///< or "group"
    std::string warning = {};    ///< about groups that are known and not protected
  };
  /// Sets the limits of the run `run_id`, and returns the forecast for when it has completed `iteration`. Throws
  /// Error(kUsage) if the run is not private, or if the limits do not allow a single iteration.
  ///   has_released: the run's one release has been made;  server: for the ledger's reader;  consent: --consent
  Forecast check(const Settings& settings, const SiteCost& cost, const std::string& run_id, const std::string& server,
                 const ConsentTerms& consent, int64_t iteration, bool has_released);

  /// Lets the mechanisms of a trainer run while it exists. At other times spend() refuses everything.
  class Permit {
   public:
    /// Permits the steps of `trainer`, which check() has returned `forecast` for.
    Permit(PrivacyPolicy& policy, const Trainer& trainer, const Forecast& forecast, std::atomic<bool>& stop);
    ~Permit() { policy_.permit_ = nullptr; }
    Permit(const Permit&) = delete;

   private:
    friend class PrivacyPolicy;
    PrivacyPolicy& policy_;
    const Trainer& trainer_;
    std::atomic<bool>& stop_;  // set shortly before a limit is reached
    int64_t stop_at_ = INT64_MAX;
    int64_t first_worker_ = 0;
  };
  /// Writes the step to the ledger. Throws Error(kRun) without a Permit, or if a limit does not allow the step.
  void spend(int64_t worker, const GaussianMechanism& mechanism) override;
  /// Gives back the steps that were reserved but not taken, and returns the epsilon spent.
  double settle();
  /// Returns the epsilon spent so far for replacing a sample.
  double epsilon_replace();
  /// Passes the epsilon spent so far, and that for replacing a sample, to `callback`: now, and whenever they change.
  void watch(std::function<void(double epsilon, double epsilon_replace)> callback);

  /// Returns "group" if all of the site's records are groups, and else "image".
  const std::string& unit() const { return unit_; }
  /// Returns the budget.
  const PrivacyBudget& budget() const { return budget_; }

 private:
  PrivacyPolicy(PrivacyBudget budget, std::optional<double> max_run_epsilon, AuditLog log)
      : budget_(budget), max_run_epsilon_(max_run_epsilon), log_(std::move(log)) {}
  /// Records what the ledger of local worker `n` has spent, and passes the maximum over workers to the watcher.
  void notify(size_t n, double epsilon, double epsilon_replace);

  const PrivacyBudget budget_;
  const std::optional<double> max_run_epsilon_;
  const AuditLog log_;
  std::string unit_;
  int64_t largest_unprotected_group_ = 1;
  std::vector<int64_t> sizes_;            // [local workers]
  std::deque<PrivacyLedger> ledgers_;     // [local workers]
  std::vector<PrivacyLedger::Run> runs_;  // [local workers]
  const Permit* permit_ = nullptr;
  std::function<void(double, double)> watcher_;
  std::vector<std::pair<double, double>> watched_;  // [local workers], the latest epsilon and epsilon_replace
};

/// Holds what a machine's administrator requires of every `agon join` and `agon summarize`. Flags can only be stricter.
struct AdminPolicy {
  /// Names the file. No flag or variable changes it.
  static constexpr const char* kPath = "/etc/agon/policy.toml";
  /// Reads the file, or returns an empty policy if there is none. Throws Error(kUsage) if it is unreadable or invalid.
  static AdminPolicy load();

  std::optional<double> max_epsilon;  ///< also rules out --trust-server, and a --delta above the default
  std::optional<std::string> ledger;  ///< the only folder
  std::string unit = "auto";          ///< "group" rules out data without groups, and --unit image
  int64_t max_honest = 0;             ///< with `max_epsilon`, the largest --honest
  std::optional<int64_t> max_memory;  ///< bytes
  std::optional<int64_t> max_disk;    ///< bytes
  std::optional<int> threads;         ///< the most
  std::vector<std::string> servers;   ///< the only HOST:PORTs; empty: any
  bool require_tls = false;           ///< also on this machine
};

}  // namespace agon::app
