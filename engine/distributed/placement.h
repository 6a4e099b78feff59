#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace agon {

/// The process of each participant. The server is at rank 0.
struct Placement {
  std::vector<int> worker;  ///< [N], ranks
};

/// Where a user wants the server: with workers, or in a process of its own; kAuto: alone if there are N + 1 processes.
enum class ServerPlace { kAuto, kShared, kAlone };

/// Spreads the workers evenly, in order. Throws Error(kUsage) if there are more processes than participants.
Placement place_evenly(int64_t workers, int processes, ServerPlace server);

/// Places each worker at the rank that a user lists for it. Throws Error(kUsage) if a rank does not exist, a worker has
/// none, or a process has no participant. With a single process the list is ignored.
Placement place_listed(const std::vector<int64_t>& ranks, int64_t workers, int processes);

}  // namespace agon
