#include "engine/distributed/membership.h"

#include <numeric>

#include "engine/distributed/placement.h"

namespace agon {
namespace {

/// Throws Error(kData) unless `list` has distinct IDs of `workers` workers. Such lists come from checkpoints and from
/// the server.
void check_worker_ids(std::vector<int64_t> list, int64_t workers) {
  std::ranges::sort(list);
  const bool has_duplicates = std::ranges::adjacent_find(list) != list.end();
  if (!list.empty() && (list.front() < 0 || list.back() >= workers || has_duplicates))
    fail(ErrorCode::kData, "expected distinct worker IDs from 0 to {}, got {} IDs from {} to {}", workers - 1,
         list.size(), list.front(), list.back());
}

}  // namespace

Placement place_evenly(int64_t workers, int processes) {
  // With more processes than workers, rank 0 runs only the server.
  const int first_worker_rank = processes > 1 && processes > workers ? 1 : 0;
  const int worker_ranks = processes - first_worker_rank;
  if (worker_ranks > workers)
    fail(ErrorCode::kUsage,
         "the run has {} processes, but only a server and {} worker{}; start at most {} or use more workers", processes,
         workers, workers == 1 ? "" : "s", workers + 1);
  Placement placement;
  for (int64_t n = 0; n < workers; ++n)
    placement.worker.push_back(first_worker_rank + static_cast<int>(n * worker_ranks / workers));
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

Membership::Membership(Placement placement, int rank, int processes)
    : placement_(std::move(placement)), rank_(rank), processes_(processes) {
  std::vector<int64_t> worker_ids(placement_.worker.size());
  std::iota(worker_ids.begin(), worker_ids.end(), 0);
  set_alive(std::move(worker_ids));
}

void Membership::set_alive(std::vector<int64_t> alive) {
  check_worker_ids(alive, workers());
  std::ranges::sort(alive);
  // Normally every alive worker holds a model. If there are fewer models than workers, the survivors keep theirs.
  std::vector<int64_t> owners = alive;
  if (roaming()) {
    owners = owners_;
    std::erase_if(owners, [&](int64_t worker) { return !std::binary_search(alive.begin(), alive.end(), worker); });
  }
  alive_ = std::move(alive);
  if (!alive_.empty()) set_owners(std::move(owners));
}

void Membership::set_owners(std::vector<int64_t> owners) {
  check_worker_ids(owners, workers());
  if (owners.empty()) fail(ErrorCode::kData, "expected at least one worker that holds a model, got none");
  owners_ = std::move(owners);
  local_workers_.clear();
  owner_index_.assign(placement_.worker.size(), -1);
  replica_of_.assign(placement_.worker.size(), {});
  for (size_t index = 0; index < owners_.size(); ++index) {
    const int64_t worker = owners_[index];
    owner_index_[worker] = static_cast<int64_t>(index);
    if (rank_of(worker) != rank_) continue;
    replica_of_[worker] = {std::ssize(local_workers_)};
    local_workers_.push_back(worker);
  }
}

std::vector<int64_t> Membership::halo_workers(const Neighbors& neighbors, int rank) const {
  std::vector<int64_t> remote_neighbors;
  for (size_t index = 0; index < owners().size(); ++index) {
    if (rank_of(owners()[index]) != rank) continue;
    for (const int64_t neighbor : neighbors[index])
      if (owner_rank(neighbor) != rank) remote_neighbors.push_back(owners()[neighbor]);
  }
  std::sort(remote_neighbors.begin(), remote_neighbors.end());
  remote_neighbors.erase(std::unique(remote_neighbors.begin(), remote_neighbors.end()), remote_neighbors.end());
  return remote_neighbors;
}

Neighbors Membership::replicas_of(const Neighbors& neighbors) const {
  // The replicas are those of the local workers, followed by the copies of their remote neighbors (the halo).
  std::vector<int64_t> worker_of_replica = local_workers();
  for (const int64_t worker : halo_workers(neighbors)) worker_of_replica.push_back(worker);
  Neighbors neighbor_replicas;
  for (const int64_t worker : local_workers()) {
    std::vector<int64_t>& list = neighbor_replicas.emplace_back(neighbors[owner_index(worker)]);
    for (int64_t& neighbor : list)  // from an index into owners() to a replica index
      neighbor = std::ranges::find(worker_of_replica, owners()[neighbor]) - worker_of_replica.begin();
  }
  return neighbor_replicas;
}

}  // namespace agon
