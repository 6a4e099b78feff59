#pragma once

#include "datasets/partition/partition.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"
#include "engine/sim/link_simulator.h"

namespace agon {

/// Every key that all algorithms share, with defaults and meanings.
std::vector<Settings::Option> run_options();

/// Settings with every key that a run of the algorithm named in `toml` (or by `overrides`) knows, resolved in the order
/// defaults, TOML text, overrides ("key=value"). The two origins appear in error messages.
Settings resolve_settings(const std::string& toml, const std::string& origin, const std::vector<std::string>& overrides,
                          const std::string& origin_of_overrides = "--set");

/// run.iterations; at most nine digits, as the names of checkpoints have.
int64_t iterations_of(const Settings& settings);

/// How the data are dealt to workers: the keys data.* and run.seed.
PartitionOptions partition_options(const Settings& settings);

/// The optimizer of "generator" or "discriminator".
OptimizerOptions optimizer_options(const Settings& settings, const std::string& network);

/// The machines and links of the keys network.*.
LinkSimulator::Options sim_options(const Settings& settings);

/// The layer list of "generator" or "discriminator", from its own `layers` or the named network.
nlohmann::json layer_list(const Settings& settings, const std::string& network);

}  // namespace agon
