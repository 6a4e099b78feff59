#pragma once

#include <functional>
#include <set>
#include <string>
#include <vector>

#include <nlohmann/json.hpp>

#include "algorithms/core/context.h"

namespace agon {

/// Everything that training consists of between two iterations: all replicas' weights, running statistics, moments,
/// step counts and learning rates, which workers are living, the iteration (from which random numbers and data
/// positions follow) and the ledger. One safetensors file `iteration-000001000.safetensors`, written atomically, with
/// checksums over its contents. If a run has several processes that all see the folder, this file has only the server's
/// models, and each process writes those of its workers into a part beside it,
/// `iteration-000001000.part-2-of-3.safetensors`. All parts are written at the same time, then the main file, which
/// lists them with their checksums. Parts without a main file are ignored.
struct CheckpointInfo {
  std::string fingerprint;  ///< of the algorithm, its networks and its data; a run that resumes must have the same
  nlohmann::json trainer;   ///< seconds spent, events
  std::string last;         ///< the checkpoint before, if this run has written or read it; else ""
};

/// Writes a checkpoint into `folder` and returns its path. Keeps the newest `keep` checkpoints, this one included, and
/// removes older ones. Removes those of later iterations, too: they are damaged, or this run does not continue them.
/// Throws Error(kRun) when it cannot be written (earlier ones stay), or when a weight is not a number (nothing is
/// written). Called by all processes; if one fails, all throw the same.
std::string write_checkpoint(const std::string& folder, TrainContext& context, const CheckpointInfo& info,
                             int64_t keep);

/// What a checkpoint is read into.
struct CheckpointTarget {
  TrainContext& context;
  const std::string& fingerprint;
  std::function<void(const nlohmann::json& trainer)> restore_trainer;
  /// For the workers whose part of the checkpoint is lost, which have no models then. Null: all parts must be there.
  std::vector<int64_t>* bare = nullptr;
};

/// Restores the checkpoint at `path`. When it is damaged, returns false and says why in `damaged`; the target must then
/// not be used until another one is read. Throws Error(kData) for one with another signature. Called by all processes.
bool read_checkpoint(const std::string& path, const CheckpointTarget& target, std::vector<std::string>& damaged);

/// Restores the newest checkpoint in `folder` that is not damaged, and returns its path; `damaged` says what is wrong
/// with newer ones. Returns "" when there is no checkpoint; throws Error(kData) when all are damaged. All processes
/// take the same one, however many processes wrote it.
std::string read_newest_checkpoint(const std::string& folder, const CheckpointTarget& target,
                                   std::vector<std::string>& damaged);

/// The workers whose models are not in these checkpoints, but in parts that other processes have.
std::set<int64_t> workers_in_parts(const std::vector<std::string>& checkpoints);

}  // namespace agon
