// The interface through which the part AGON_SUMMARIES adds training on summaries, and so private runs.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "datasets/dataset.h"
#include "engine/config/settings.h"
#include "tools/app/frontend.h"

namespace agon::app {

struct PreparedRun;
struct SettingsSource;
struct TrainArguments;

/// Returns the folder in which the run in `folder` keeps summaries.
inline std::string summary_folder(const std::string& folder) { return folder + "/summaries"; }

/// Names the files of the CA whose sites must have signed the summaries. Each may be empty.
struct SummaryAuthority {
  std::string certificate;
  std::string revocations;
};

/// Holds the entry points of the part. Those that return data also set the keys that describe the summaries.
struct SummaryTraining {
  /// Returns the settings of a new run on summaries.
  Settings (*new_settings)(SettingsSource source, std::vector<std::string> overrides);
  /// Returns the data of `run`, and makes it keep their summaries. Nothing opens the real data afterwards.
  DataSource (*open)(const TrainArguments& arguments, PreparedRun& run, const Frontend& frontend);
  /// Returns data without values on which a private run costs as much as on its real ones.
  DataSource (*placeholder)(Settings& settings, const Frontend& frontend);
  /// Implements kept_summaries_data() for a run that has a summary_folder().
  std::optional<DataSource> (*kept)(const std::string& folder, Settings& settings, const Frontend& frontend);
};

/// Registers the entry points, and returns true. Call it in a static initializer.
bool register_summary_training(const SummaryTraining& entry_points);
/// Returns the entry points. Throws Error(kUsage) in a build without the part.
const SummaryTraining& summary_training();

/// Returns the summaries that the run in `folder` has kept as its data, or nothing for other runs. Throws Error(kData)
/// if one is damaged.
std::optional<DataSource> kept_summaries_data(const std::string& folder, Settings& settings, const Frontend& frontend);

}  // namespace agon::app
