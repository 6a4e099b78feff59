// The names in a checkpoint file, shared by the writer and the reader. Changing one breaks existing checkpoints.
#pragma once

#include <cstdint>

#include <nlohmann/json.hpp>

#include "engine/nn/optim/optimizer.h"

namespace agon::checkpoint_format {

inline constexpr const char* kFingerprint = "signature";  ///< Metadata key of the run's fingerprint.

// Keys in the JSON metadata "description" whose names differ from those in the code.
inline constexpr const char* kAlive = "living";           ///< Membership::alive().
inline constexpr const char* kOwners = "hosts";           ///< Membership::owners().
inline constexpr const char* kTrace = "journal";          ///< CostTrace::to_json().
inline constexpr const char* kOptimizers = "optimisers";  ///< optimizer_json() of each model that trains.

/// Returns an optimizer's kind and current learning rate. A checkpoint stores them, so that a resumed run can tell
/// whether its settings have changed them.
inline nlohmann::json optimizer_json(const OptimizerOptions& optimizer, int64_t iteration) {
  return {{"moments", optimizer.moments() > 0 ? optimizer_name(optimizer.kind) : "none"},
          {"rate", optimizer.learning_rate_at(iteration)}};
}

}  // namespace agon::checkpoint_format
