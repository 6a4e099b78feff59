#include "engine/distributed/placement.h"

#include <algorithm>

#include "kernels/error.h"

namespace agon {

Placement place_evenly(int64_t workers, int processes, ServerPlacement server) {
  const bool alone =
      processes > 1 && (server == ServerPlacement::kAlone || (server == ServerPlacement::kAuto && processes > workers));
  const int first = alone ? 1 : 0;
  if (processes - first > workers)
    fail(ErrorCode::kUsage,
         "the run has {} processes, but only a server and {} worker{}; start at most {} or increase world.workers",
         processes, workers, workers == 1 ? "" : "s", workers + (server == ServerPlacement::kShared ? 0 : 1));
  Placement placement;
  for (int64_t n = 0; n < workers; ++n)
    placement.worker.push_back(first + static_cast<int>(n * (processes - first) / workers));
  return placement;
}

Placement place_listed(const std::vector<int64_t>& ranks, int64_t workers, int processes) {
  if (std::ssize(ranks) != workers)
    fail(ErrorCode::kUsage, "world.ranks lists {} rank{}, expected one for each of {} workers", ranks.size(),
         ranks.size() == 1 ? "" : "s", workers);
  if (processes == 1) return {.worker = std::vector<int>(ranks.size(), 0)};
  Placement placement;
  for (int64_t rank : ranks) {
    if (rank < 0 || rank >= processes)
      fail(ErrorCode::kUsage, "world.ranks has rank {}, but {} processes run; expected a rank from 0 to {}", rank,
           processes, processes - 1);
    placement.worker.push_back(static_cast<int>(rank));
  }
  for (int rank = 1; rank < processes; ++rank)  // rank 0 runs the server
    if (std::find(ranks.begin(), ranks.end(), rank) == ranks.end())
      fail(ErrorCode::kUsage, "world.ranks assigns no worker to rank {}; assign one or start fewer processes", rank);
  return placement;
}

}  // namespace agon
