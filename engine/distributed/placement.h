// Assigns workers to ranks.
#pragma once

#include <cstdint>
#include <vector>

#include "engine/distributed/membership.h"

namespace agon {

/// Assigns contiguous, equally sized groups of workers to the ranks. With N + 1 processes, rank 0 runs only the server.
/// Throws Error(kUsage) if a rank would be idle.
Placement place_evenly(int64_t workers, int processes);

/// Assigns worker n to ranks[n] (`world.ranks`); a single process runs all workers regardless. Throws Error(kUsage) if
/// the list has the wrong length, names a rank that does not exist, or leaves a rank idle.
Placement place_listed(const std::vector<int64_t>& ranks, int64_t workers, int processes);

}  // namespace agon
