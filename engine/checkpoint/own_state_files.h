// How the files of a checkpoint hold the workers' OwnState.
//
// The own models and buffers of an alive worker are rows of the usual tensors. The tensors "worker N/NAME" hold what
// those lack: an alive worker's OwnState::extras_of(), and the whole state of a worker that is away. The metadata "own"
// lists both kinds of workers, so that a site can recover its state from its part alone.
#pragma once

#include <deque>
#include <functional>
#include <optional>
#include <string>

#include "engine/distributed/own_state.h"
#include "engine/io/safetensors.h"

namespace agon {

/// Adds the own state of this rank's workers to `writer`. Returns arrays that must live until it has written them.
[[nodiscard]] std::deque<WorkerState> add_own_state(SafetensorsWriter& writer, World& world);

/// Reads into OwnState::kept() the states in `file` of this rank's workers that are away, and restores the
/// models that live on some workers only.
void read_kept_states(const SafetensorsFile& file, World& world);

/// Reads the own state of `worker` into OwnState::kept(), from the newest intact part in `folder` that has it and
/// whose fingerprint `fits`. Returns the iteration of that part, or nullopt if there is none. Not collective.
std::optional<int64_t> recover_own_state(const std::string& folder, World& world, int64_t worker,
                                         const std::function<bool(const std::string& fingerprint)>& fits);

}  // namespace agon
