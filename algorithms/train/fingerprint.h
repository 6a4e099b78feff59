// Identifies a run, so that neither a checkpoint nor a rank of another run is mistaken for one of its own.
#pragma once

#include <string>

#include "algorithms/core/context.h"
#include "datasets/dataset.h"
#include "engine/comm/communicator.h"
#include "engine/config/settings.h"

namespace agon {

/// Returns what must match between a checkpoint and a run that resumes from it. The text is stored in checkpoints:
/// "md-gan with 10 workers, batch 10, seed 1; generator 1x1x100; dense ...; discriminator ...; data 0123456789abcdef".
std::string run_fingerprint(const Settings& settings, const TrainContext& context, const DataSource& data);

/// Returns whether a run may resume from a checkpoint with the fingerprint `stored`. Its batch size may differ.
bool is_resumable(const std::string& stored, const std::string& current);

/// Describes how two fingerprints differ: "it was made for 10 workers, but this run has 5 workers". For a network, it
/// names the first layer that differs.
std::string fingerprint_difference(const std::string& stored, const std::string& current);

/// Returns advice to append to an error message if two fingerprints differ in their data, and "" otherwise.
std::string changed_data_advice(const std::string& stored, const std::string& current);

/// Throws Error(kData) unless this rank has rank 0's `fingerprint`. Collective: every rank must call it.
void check_fingerprints_agree(Communicator& processes, const std::string& fingerprint);
/// Throws Error(kUsage) unless this rank has rank 0's `settings`, except for per-machine keys. Collective.
void check_settings_agree(Communicator& processes, const Settings& settings);

/// Returns whether `key` may differ between the ranks of a run, because it names a file or a resource of one machine.
bool is_machine_specific(const std::string& key);

}  // namespace agon
