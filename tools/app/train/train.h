// Trains into a run folder, resumes a run, or estimates its cost.
#pragma once

#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/train/run_folder.h"
#include "algorithms/train/trainer.h"
#include "tools/app/frontend.h"

namespace agon::app {

/// Determines the settings of a run. Fields that are not empty override `assignments`, which override `source`.
struct SettingsArguments {
  std::string source;                    ///< Preset, TOML file or run folder; by default the preset `auto`.
  std::vector<std::string> assignments;  ///< key=value
  std::vector<std::string> reading;      ///< key=value, for read_keys()
  std::string data;                      ///< data.path
  std::string device;                    ///< run.device
  std::optional<int64_t> seed;           ///< run.seed
  std::optional<int64_t> iterations;     ///< run.iterations
  std::optional<double> minutes;         ///< run.minutes
  std::optional<int64_t> workers;        ///< world.workers
};

/// Holds the result of plan_run().
struct PlanResult {
  Settings settings;    ///< With nothing left to `auto`.
  nlohmann::json plan;  ///< See plan().
};

/// Returns the settings that `arguments` give, and opens their data. Throws Error(kUsage) or Error(kData).
std::pair<Settings, DataSource> settings_and_data(const SettingsArguments& arguments, const Frontend& frontend);

/// Estimates the cost of a run in a dry run. Throws Error(kUsage) or Error(kData).
PlanResult plan_run(const SettingsArguments& arguments, const Frontend& frontend);

/// Holds the arguments of train().
struct TrainArguments : SettingsArguments {
  std::string out;      ///< Run folder; by default runs/PRESET-SEED.
  bool resume = false;  ///< Continue the run in `out`, if there is one.
  bool quiet = false;   ///< Report only warnings.
};

/// Holds the result of train() and serve().
struct TrainResult {
  std::string folder;
  Summary summary;  ///< Complete on rank 0 only.
};

/// Starts or resumes a run. Collective: every rank of `frontend.processes` must call it. Throws Error(kUsage) or
/// Error(kData) for bad input, and Error(kRun) if training fails.
TrainResult train(const TrainArguments& arguments, Frontend& frontend);

// The steps of train(), for callers that bring the settings or the data. They throw like it.

/// Describes a run that is about to start or resume.
struct PreparedRun {
  std::string folder;
  Settings settings;
  bool resumes = false;                                   ///< Continue from the latest checkpoint in `folder`.
  bool quiet = false;                                     ///< Report only warnings.
  std::vector<std::shared_ptr<Observer>> observers = {};  ///< Called after the run folder.
  bool is_monitored = false;                              ///< One of `observers` keeps the status for `agon status`.
  std::shared_ptr<RunFolder> record = {};                 ///< Null until open_folder().
  std::optional<Settings> previous = {};  ///< The config.toml that prepare_run() has read, if the run resumes.
  /// Is true if discriminator.backbone_start must still be rescaled, once a new budget has been converted to
  /// iterations.
  bool has_open_backbone_start = false;

  /// Throws Error(kUsage) if the folder of a new run is inside its image folder.
  void check_folder() const;
  /// Checks, creates and locks the run folder, so that a bad folder fails early. Optional: otherwise train_into() opens
  /// the folder after building the models. Call it only on rank 0.
  void open_folder();
};

/// Determines the folder and the settings of a run, and whether it resumes. Settings that are "auto" stay unresolved.
/// Pass `is_served` if the data are at sites, as in serve(). Collective: every rank must call it.
PreparedRun prepare_run(const TrainArguments& arguments, const Frontend& frontend, bool is_served = false);

/// Trains `run` on `data`, into its folder. Its settings must be complete; see is_complete(). Collective.
Summary train_into(const PreparedRun& run, const DataSource& data, Frontend& frontend);

/// Works like train_into(), but also records a failure in the run folder, and prints the outcome.
TrainResult train_and_report(const PreparedRun& run, const DataSource& data, Frontend& frontend);

/// Runs trainer.fit(frontend.stop) on rank 0, and keeps the run's status in `folder` meanwhile.
using MonitoredFit = Summary (*)(Trainer& trainer, const std::string& folder, Frontend& frontend);
/// Registers the function through which train_into() runs training, so that `agon status` can show the run. Without
/// one, no status is written. Returns true, so that it can initialize a static variable.
bool register_monitored_fit(MonitoredFit fit);

/// Writes `reason` to the failure.txt of an unfinished run, so that reports show the failure and sweeps skip the run.
/// Ignores write errors.
void record_failure(const std::string& folder, const std::string& reason);

/// Returns the path of a run's failure.txt.
std::string failure_file(const std::string& folder);

}  // namespace agon::app
