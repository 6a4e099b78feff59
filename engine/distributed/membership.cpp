#include "engine/distributed/membership.h"

#include <numeric>

namespace agon {

Membership::Membership(Placement placement, int rank, int processes)
    : placement_(std::move(placement)), rank_(rank), processes_(processes) {
  std::vector<int64_t> all(placement_.worker.size());
  std::iota(all.begin(), all.end(), 0);
  set_alive(std::move(all));
}

void Membership::set_alive(std::vector<int64_t> alive) {
  std::vector<int64_t> owners = alive;
  if (roaming()) {
    owners = owners_;
    std::erase_if(owners, [&](int64_t host) { return !std::binary_search(alive.begin(), alive.end(), host); });
  }
  alive_ = std::move(alive);
  if (!alive_.empty()) set_owners(std::move(owners));
}

void Membership::set_owners(std::vector<int64_t> owners) {
  owners_ = std::move(owners);
  local_workers_.clear();
  owner_index_.assign(placement_.worker.size(), -1), replica_of_.assign(placement_.worker.size(), {});
  for (size_t number = 0; number < owners_.size(); ++number) {
    const int64_t worker = owners_[number];
    owner_index_[worker] = static_cast<int64_t>(number);
    if (rank_of(worker) != rank_) continue;
    replica_of_[worker] = {std::ssize(local_workers_)};
    local_workers_.push_back(worker);
  }
}

}  // namespace agon
