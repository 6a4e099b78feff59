#include "engine/distributed/membership.h"

#include <numeric>

#include "engine/distributed/placement.h"

namespace agon {
namespace {

/// Throws Error(kData) unless `list` has distinct IDs of `workers` workers. Such lists come from checkpoints and from
/// the server.
void check_worker_ids(std::vector<int64_t> list, int64_t workers) {
  std::ranges::sort(list);
  if (!list.empty() && (list.front() < 0 || list.back() >= workers || std::ranges::adjacent_find(list) != list.end()))
    fail(ErrorCode::kData, "expected distinct worker IDs from 0 to {}, got {} IDs from {} to {}", workers - 1,
         list.size(), list.front(), list.back());
}

}  // namespace

Placement place_evenly(int64_t workers, int processes) {
  const int first = processes > 1 && processes > workers ? 1 : 0;  // the first rank with workers
  if (processes - first > workers)
    fail(ErrorCode::kUsage,
         "the run has {} processes, but only a server and {} worker{}; start at most {} or use more workers", processes,
         workers, workers == 1 ? "" : "s", workers + 1);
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

Membership::Membership(Placement placement, int rank, int processes)
    : placement_(std::move(placement)), rank_(rank), processes_(processes) {
  std::vector<int64_t> all(placement_.worker.size());
  std::iota(all.begin(), all.end(), 0);
  set_alive(std::move(all));
}

void Membership::set_alive(std::vector<int64_t> alive) {
  check_worker_ids(alive, workers());
  std::ranges::sort(alive);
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
  std::vector<int64_t> list;
  for (size_t r = 0; r < owners().size(); ++r)
    if (rank_of(owners()[r]) == rank)
      for (int64_t other : neighbors[r])
        if (owner_rank(other) != rank) list.push_back(owners()[other]);
  std::sort(list.begin(), list.end());
  list.erase(std::unique(list.begin(), list.end()), list.end());
  return list;
}

Neighbors Membership::replicas_of(const Neighbors& neighbors) const {
  std::vector<int64_t> by_replica = local_workers();
  for (const int64_t worker : halo_workers(neighbors)) by_replica.push_back(worker);
  Neighbors local;
  for (const int64_t worker : local_workers()) {
    std::vector<int64_t>& list = local.emplace_back(neighbors[owner_index(worker)]);
    for (int64_t& other : list)
      other = std::find(by_replica.begin(), by_replica.end(), owners()[other]) - by_replica.begin();
  }
  return local;
}

}  // namespace agon
