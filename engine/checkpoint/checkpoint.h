// Writes (checkpoint_writer.cpp) and reads (checkpoint_reader.cpp) checkpoints.
//
// A checkpoint holds the complete training state between two iterations: weights, running statistics, optimizer state
// and learning rates of every replica, the alive workers, the communication statistics, and the iteration, which
// determines all random numbers and data positions.
//
// The main file, `iteration-000001000.safetensors`, is written atomically and has checksums. In a distributed run it
// holds only rank 0's models. Every other rank writes its workers' models to a part in its own checkpoint folder,
// `iteration-000001000.part-2-of-3.safetensors`. The parts are written first, in parallel. The main file lists them
// with their checksums and so commits the checkpoint; parts without a main file are ignored.
#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include <nlohmann/json.hpp>

#include "engine/distributed/state_registry.h"

namespace agon {

/// Holds what write_checkpoint() needs besides the world.
struct CheckpointInfo {
  std::string fingerprint;  ///< Identifies the run; see CheckpointTarget::mismatch.
  nlohmann::json trainer;   ///< The trainer's own state: timings, events and scores.
  std::string previous;     ///< Path of the checkpoint that this run last wrote or read; "" if there is none.
};

/// Returns the bytes of the models that this process writes into a checkpoint, which are nearly all of its file.
int64_t checkpoint_model_bytes(World& world);

/// Writes a checkpoint into `folder`, and returns its path on rank 0 and "" elsewhere. Keeps the newest `keep`
/// checkpoints, including this one. Also removes those of later iterations, which are damaged or abandoned.
/// Collective: every rank must call it. Throws Error(kRun) if a value is NaN or infinite or a file cannot be written;
/// earlier checkpoints stay valid. If a part fails, every rank throws the same error.
std::string write_checkpoint(const std::string& folder, World& world, const CheckpointInfo& info, int64_t keep);

/// Describes where a checkpoint is loaded to.
struct CheckpointTarget {
  World& world;  ///< Receives the models and the other registered state.
  /// Returns why a checkpoint with this fingerprint belongs to another run, or "" if it does not.
  std::function<std::string(const std::string& fingerprint)> mismatch;
  std::function<void(const UntrustedJson& trainer)> restore_trainer;  ///< Receives CheckpointInfo::trainer.
  /// Receives the workers that got no models because their part is missing or damaged. If null, all parts are required.
  std::vector<int64_t>* workers_without_state = nullptr;
  bool is_site = false;  ///< This process holds sites' data, and does not trust the server.
};

/// Loads the checkpoint at `path`. If it is damaged, appends the reason to `damaged` and returns false; the target is
/// then unusable until another checkpoint is loaded. Collective: every rank must call it.
/// Throws Error(kData) if the checkpoint belongs to another run. A site throws InvalidState if the server's description
/// of the checkpoint contradicts the run's settings.
bool read_checkpoint(const std::string& path, const CheckpointTarget& target, std::vector<std::string>& damaged);

/// Loads the newest intact checkpoint in `folder` and returns its path, or "" if there is no checkpoint. Appends what
/// is wrong with newer ones to `damaged`. The number of processes may differ from that of the run that wrote it.
/// Collective: every rank must call it. Throws Error(kData) if all checkpoints are damaged.
std::string read_newest_checkpoint(const std::string& folder, const CheckpointTarget& target,
                                   std::vector<std::string>& damaged);

/// Returns the workers whose models these checkpoints keep in parts rather than in the main file. Skips damaged files.
std::set<int64_t> workers_in_parts(const std::vector<std::string>& checkpoints);

}  // namespace agon
