#pragma once

#include "datasets/partition/partition.h"
#include "engine/config/settings.h"
#include "engine/nn/batched_model.h"
#include "engine/sim/link_simulator.h"

namespace agon {

/// Every key that all algorithms share, with defaults and meanings.
std::vector<Settings::Option> run_options();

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
