#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "engine/distributed/placement.h"
#include "kernels/error.h"

namespace agon {

/// Which replica a worker's model is in the batched models of this process. It is a type of its own, so that it cannot
/// be confused with the worker's number, which is the same in all processes.
struct Replica {
  int64_t index = -1;
  explicit operator bool() const { return index >= 0; }  ///< false: the model is not in this process
  bool operator==(const Replica&) const = default;
};

/// Which workers take part, and in which process each one is. Workers have numbers 0 .. N - 1 for the whole run.
/// Workers that take part are living; others are lost, or have not joined yet. Hosts are the workers that hold a model:
/// all living ones or, when models roam, some of them. A process has a replica for each of its hosts, in the same
/// order. Algorithms name workers by their numbers alone; matrices and lists for all hosts are in the order of
/// owners().
class Membership {
 public:
  /// As process `rank` of `processes` sees it.
  Membership(Placement placement, int rank, int processes);

  int64_t workers() const { return std::ssize(placement_.worker); }  ///< N at the start, living or not
  int64_t size() const { return std::ssize(alive_); }
  const std::vector<int64_t>& alive() const { return alive_; }
  bool is_alive(int64_t worker) const { return std::binary_search(alive_.begin(), alive_.end(), worker); }
  const std::vector<int64_t>& owners() const { return owners_; }
  bool roaming() const { return owners_.size() < alive_.size(); }
  /// The index of a worker in owners(); -1 if it is no host.
  int64_t owner_index(int64_t worker) const { return owner_index_[known(worker)]; }

  /// The hosts in this process: replica r of a worker batched model belongs to worker local_workers()[r].
  const std::vector<int64_t>& local_workers() const { return local_workers_; }
  /// The replica of a worker in this process.
  Replica replica_of(int64_t worker) const { return replica_of_[known(worker)]; }
  static constexpr int server_rank() { return 0; }
  bool is_server() const { return rank_ == server_rank(); }  ///< the server is in this process
  bool is_distributed() const { return processes_ > 1; }
  /// The process of a worker.
  int rank_of(int64_t worker) const { return placement_.worker[known(worker)]; }

  /// Lost workers stop being hosts. When nobody is left, the last worker stays a host, so that its models can be
  /// inspected.
  void set_alive(std::vector<int64_t> alive);
  void set_owners(std::vector<int64_t> owners);

 private:
  /// The number, if there is such a worker; else an algorithm has made a mistake: Error(kUsage).
  int64_t known(int64_t worker) const {
    if (worker < 0 || worker >= workers()) fail(ErrorCode::kUsage, "there is no worker {}, only {}", worker, workers());
    return worker;
  }

  Placement placement_;
  int rank_, processes_;
  std::vector<int64_t> alive_, owners_, local_workers_;
  std::vector<int64_t> owner_index_;  // [N]; -1: no host
  std::vector<Replica> replica_of_;   // [N]
};

}  // namespace agon
