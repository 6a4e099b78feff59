// Replaces the settings that are "auto" with values. The rules for that are in auto/. In a build without
// them, these functions throw Error(kUsage), naming the CMake option, if a setting is "auto".
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "algorithms/core/data_shape.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"
#include "kernels/device.h"

namespace agon {

/// The version of the rules, to be incremented whenever they choose other settings. Sites apply the rules themselves,
/// so they must have the same version as their server.
inline constexpr int64_t kRecipeVersion = 6;

/// Returns whether `network`, "generator" or "discriminator", is still to be chosen: its `net` is "auto", and it has no
/// `layers`.
bool is_automatic(const Settings& settings, const std::string& network);
/// Returns whether `settings` leave a network or run.iterations to the rules.
bool needs_auto_config(const Settings& settings);
/// Returns whether complete_settings() would leave `settings` as they are. Applies no rule, so it is cheap.
bool is_complete(const Settings& settings, const DataShape& data);

/// Replaces every automatic value in `settings` with one that suits `data` and the devices of the `processes`. This is
/// the last step that changes a run's settings. With data at sites, world.workers becomes their number of workers. On a
/// GPU, the default budget is a time limit, which is at most the time that a default run takes on two CPU cores.
/// Collective; only rank 0 looks at its device.
Settings complete_settings(Settings settings, const DataShape& data, Communicator& processes);
/// Works like complete_settings() for CPUs, but ignores run.minutes, which makes it a pure function.
Settings auto_config(Settings settings, const DataShape& data);
/// Does the same for one `gpu`, which need not exist. Without run.tflop, the budget is that of CPUs.
Settings auto_config_for_gpu(Settings settings, const DataShape& data, const DeviceProperties& gpu);
/// Returns `settings` with run.tflop set to what this machine computes in run.minutes, or unchanged if run.minutes is 0
/// or run.tflop is already set. Times a few iterations on blank data, which takes a few seconds.
Settings convert_minutes(Settings settings, const DataShape& data);

/// Holds a size to which images should shrink.
struct SizeChoice {
  std::string size;    ///< for data.size
  std::string reason;  ///< message for the user, with the budget that the full size would need
};

/// Returns the largest image size among 512, 256, 128 and 64 pixels for which the budget is sufficient, or nothing if
/// the images of `data` can keep their size. The size is at least that of generator.init_from. Expects the networks and
/// run.iterations to be "auto". May time a few iterations, like convert_minutes().
std::optional<SizeChoice> size_for_budget(const Settings& settings, const DataShape& data);

/// Returns warnings with advice, for example if the data or the budget are too small for a useful result. `settings`
/// must be the result of complete_settings().
std::vector<std::string> auto_config_warnings(const Settings& settings, const DataShape& data);

/// Holds the rules behind the functions above.
struct AutoRules {
  Settings (*complete_settings)(Settings settings, const DataShape& data, Communicator& processes);
  Settings (*auto_config)(Settings settings, const DataShape& data, const DeviceProperties& device);
  Settings (*convert_minutes)(Settings settings, const DataShape& data);
  std::optional<SizeChoice> (*size_for_budget)(const Settings& settings, const DataShape& data);
  std::vector<std::string> (*warnings)(const Settings& settings, const DataShape& data);
};
/// Registers the rules when the library loads.
struct AutoRegistration {
  explicit AutoRegistration(const AutoRules& rules);
};

}  // namespace agon
