// Runs training for the commands train, serve and sweep: run folder, progress output and graceful stop on signals.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "algorithms/train/run_folder.h"
#include "algorithms/train/trainer.h"

namespace CLI {
class App;
}

namespace agon::cli {

/// Makes SIGINT, SIGTERM, SIGHUP and SIGUSR1 stop training after the current iteration, with a checkpoint. A second
/// signal exits immediately.
///
/// If the iteration does not finish within a few seconds, the process abandons it, calls `print_result` to report the
/// last checkpoint's result, prints `resume_hint` and exits. `print_result` returns false if there is no checkpoint;
/// the exit code is then 4 instead of 0.
void install_stop_handlers(const std::string& resume_hint, const std::function<bool()>& print_result);

/// Returns true if a signal has requested a stop.
bool stop_was_requested();

/// Restores the default signal handlers, until the next call of install_stop_handlers().
void reset_stop_handlers();

/// Throws Error(kUsage) if `folder` is inside the image folder `data`, where its samples would become training data.
void check_outside_dataset(const std::string& folder, const std::string& data);

/// Trains into the run folder `folder`, from its latest checkpoint if `resumes`. Prints progress to stderr unless
/// `quiet`. Pass `record` if the folder is already open; `observer` may be null. Collective: every rank must call it.
Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, std::shared_ptr<RunFolder> record = nullptr,
                   std::shared_ptr<Observer> observer = nullptr);

/// Holds the arguments that `agon train` and `agon serve` share. An empty string means that the flag was not given.
struct TrainArguments {
  std::string source;                    ///< Preset, TOML file or run folder.
  std::string data;                      ///< --data
  std::string out;                       ///< --out
  std::string device;                    ///< --device
  std::string seed;                      ///< --seed
  std::string iterations;                ///< --iterations
  std::string workers;                   ///< --workers
  std::string minutes;                   ///< --minutes
  std::vector<std::string> assignments;  ///< --set
  std::vector<std::string> reading;      ///< --size and the other flags of add_read_options(), as key=value
  bool resume = false;                   ///< --resume
  bool json = false;                     ///< --json
  bool quiet = false;                    ///< --quiet
};

/// Returns the command line's overrides as key=value. Dedicated flags such as --seed take precedence over --set.
std::vector<std::string> overrides_of(const TrainArguments& arguments);

/// Adds the flags that determine a run's settings to `command`. `arguments` must outlive the parsing.
void add_settings_options(CLI::App& command, TrainArguments& arguments);

/// Adds these and the other flags of `agon train`.
void add_training_options(CLI::App& command, TrainArguments& arguments);

/// Opens the data of a run, and may change settings that depend on it. Ctrl-C exits immediately until it returns.
using DataProvider = std::function<DataSource(Settings& settings, bool resumes, const RunFolder& folder)>;

/// Runs `agon train`. If `provide_data` is given, it replaces open_data(). `observer` may be null.
void train(TrainArguments arguments, const DataProvider& provide_data = {},
           std::shared_ptr<Observer> observer = nullptr);

/// Writes `reason` to an unfinished run's failure file, so that reports show it and sweeps skip the run. Ignores
/// errors.
void record_failure(const std::string& folder, const std::string& reason);

/// Returns the path of a run's failure.txt.
std::string failure_file(const std::string& folder);

}  // namespace agon::cli
