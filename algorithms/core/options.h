#pragma once

#include "datasets/partition/partition.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"
#include "engine/sim/link_simulator.h"

namespace agon {

/// Returns the keys that all algorithms share, with their defaults and descriptions.
std::vector<Settings::Option> run_options();

/// Returns run.iterations. Throws Error(kUsage) above nine digits, the width of checkpoint file names.
int64_t iterations_of(const Settings& settings);

/// Returns how the data are partitioned among workers (data.* and run.seed).
PartitionOptions partition_options(const Settings& settings);

/// Returns the shards that a run with `settings` makes of `train`. A private run uses a PerRecordPartition.
Partition partition_of_run(const Settings& settings, const Dataset& train);

/// Returns the optimizer settings of `network`, which is "generator" or "discriminator".
OptimizerOptions optimizer_options(const Settings& settings, const std::string& network);

/// Returns the simulated machines and links (sim.*).
LinkSimulator::Options sim_options(const Settings& settings);

/// Returns the layers of `network` ("generator" or "discriminator"): its `layers` key or, if that is empty, those of
/// its `net`.
nlohmann::json layer_list(const Settings& settings, const std::string& network);

}  // namespace agon
