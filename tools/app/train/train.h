// Trains into a run folder, resumes a run, or estimates its cost.
#pragma once

#include <functional>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "algorithms/train/run_folder.h"
#include "algorithms/train/trainer.h"
#include "tools/app/frontend.h"
#include "tools/app/summarize/summaries.h"

namespace agon::app {

class StatusMonitor;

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

/// Estimates the cost of a run in a dry run. Throws Error(kUsage) or Error(kData).
PlanResult plan_run(const SettingsArguments& arguments, const Frontend& frontend);

/// Holds the arguments of train().
struct TrainArguments : SettingsArguments {
  std::string out;                     ///< Run folder; by default runs/PRESET-SEED.
  bool resume = false;                 ///< Continue the run in `out`, if there is one.
  bool quiet = false;                  ///< Report only warnings.
  std::vector<std::string> summaries;  ///< Files of summarize(), or folders of them, to train on in place of data.
  SummaryAuthority authority;
};

/// Holds the result of train() and serve().
struct TrainResult {
  std::string folder;
  Summary summary;  ///< Complete on rank 0 only.
};

/// Opens the data of a run, and may change settings that depend on it.
using DataProvider = std::function<DataSource(Settings& settings, bool resumes, const RunFolder& folder)>;

/// Starts or resumes a run. If `provide_data` is given, it replaces open_data(). `observer` may be null. Collective:
/// every rank must call it. Throws Error(kUsage) or Error(kData) for bad input, and Error(kRun) if training fails.
/// Pass `monitor` if the run's status is kept beyond this call.
TrainResult train(TrainArguments arguments, Frontend& frontend, const DataProvider& provide_data = {},
                  std::shared_ptr<Observer> observer = nullptr, std::shared_ptr<StatusMonitor> monitor = nullptr);

/// Trains with resolved settings into the run folder `folder`, from its latest checkpoint if `resumes`. Pass `record`
/// if the folder is already open; `observer` and `monitor` are as for train(). Collective.
Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, Frontend& frontend, std::shared_ptr<RunFolder> record = nullptr,
                   std::shared_ptr<Observer> observer = nullptr, std::shared_ptr<StatusMonitor> monitor = nullptr);

/// Writes `reason` to an unfinished run's failure file, so that reports show it and sweeps skip the run. Ignores
/// errors.
void record_failure(const std::string& folder, const std::string& reason);

/// Returns the path of a run's failure.txt.
std::string failure_file(const std::string& folder);

}  // namespace agon::app
