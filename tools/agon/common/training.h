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

// One training run as the commands make it: into a run folder, with progress, until it ends or is told to stop.

namespace agon::cli {

/// From now on Ctrl-C and SIGTERM end the present run after its iteration, with a checkpoint. If that takes longer than
/// a few seconds, the program gives the iteration up and ends: the run goes on from its last checkpoint. `go_on` tells
/// people how. `give_result` then gives the result as of that checkpoint; if it returns false because there is none,
/// the exit code is that of a run that failed. A second signal ends the program at once.
void install_stop_handlers(const std::string& go_on, const std::function<bool()>& give_result);
bool stop_was_requested();
/// Signals end the program again, until the next call of catch_signals().
void reset_stop_handlers();

/// Throws Error(kUsage) if a run in `folder` would draw images that are data the next time.
void check_outside_dataset(const std::string& folder, const std::string& data);

/// Trains in `folder`, from its newest checkpoint if `resumes`. Unless `quiet`, shows progress on stderr. `record` is
/// the folder if it is open already.
Summary train_into(const std::string& folder, const Settings& settings, const DataSource& data, bool resumes,
                   bool quiet, std::shared_ptr<RunFolder> record = nullptr);

/// What the command line of `agon train` says, which is also that of a run over sites.
struct TrainArguments {
  std::string source, data, out, device, seed, iterations;
  std::vector<std::string> assignments;
  bool resume = false, json = false, quiet = false;
};
void add_training_options(CLI::App& command, TrainArguments& arguments);
/// Trains as `agon train` does. `gather`, if given, opens the run's data, and may settle more settings; until it
/// returns, Ctrl-C ends the program at once.
using Gather = std::function<DataSource(Settings& settings, bool resumes, const RunFolder& folder)>;
void train(TrainArguments arguments, const Gather& gather = {});
/// Keeps in a run's folder why it did not end: for `agon report`, and so that a sweep does not try it again and again.
void record_failure(const std::string& folder, const std::string& reason);
std::string failure_file(const std::string& folder);

}  // namespace agon::cli
