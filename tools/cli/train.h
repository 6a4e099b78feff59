// What agon train shares with agon serve.
#pragma once

#include <functional>

#include "tools/cli/options.h"

namespace agon::cli {

/// Adds the flags that `agon train` and `agon serve` share, and returns where parsing stores --json.
std::shared_ptr<bool> add_training_options(CLI::App& command, TrainArguments& arguments);

/// Calls `run`, which is train() or serve(), so that signals such as Ctrl-C stop it with a checkpoint. With `as_json`,
/// prints the summary. Throws CLI::RuntimeError with the exit code if the run was interrupted.
void run_training(const TrainArguments& arguments, bool as_json, const std::function<TrainResult()>& run);

}  // namespace agon::cli
