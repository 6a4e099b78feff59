#pragma once

#include <cstdint>
#include <vector>

namespace agon {

/// Maps workers to ranks. The server always runs on rank 0.
struct Placement {
  std::vector<int> worker;  ///< [N], the rank of each worker
};

/// Selects whether the server shares rank 0 with workers (`world.server`).
enum class ServerPlacement {
  kAuto,    ///< kAlone if there are N + 1 processes, otherwise kShared
  kShared,  ///< rank 0 runs the server and some workers
  kAlone,   ///< rank 0 runs only the server, unless it is the only rank
};

/// Assigns contiguous, equally sized groups of workers to the ranks. Throws Error(kUsage) if a rank would be idle.
Placement place_evenly(int64_t workers, int processes, ServerPlacement server);

/// Assigns worker n to ranks[n] (`world.ranks`); a single process runs all workers regardless. Throws Error(kUsage) if
/// the list has the wrong length, names a rank that does not exist, or leaves a rank idle.
Placement place_listed(const std::vector<int64_t>& ranks, int64_t workers, int processes);

}  // namespace agon
