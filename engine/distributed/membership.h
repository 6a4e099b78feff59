#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "kernels/error.h"

namespace agon {

/// Maps workers to ranks. The server always runs on rank 0.
struct Placement {
  std::vector<int> worker;  ///< [N], the rank of each worker
};

/// Identifies a replica within this process's batched models. A distinct type, so that it cannot be confused with a
/// worker ID, which is the same on every rank.
class Replica {
 public:
  /// Creates the value for a model that is not in this process.
  Replica() = default;
  /// Refers to replica number `index`, or to none if that is negative.
  Replica(int64_t index) : index_(index) {}

  /// Returns the replica's number. Throws Error(kUsage) if the model is not in this process.
  int64_t index() const {
    if (index_ < 0) fail(ErrorCode::kUsage, "replica index out of range: the model is not in this process");
    return index_;
  }
  /// Returns true if the model is in this process.
  explicit operator bool() const { return index_ >= 0; }
  bool operator==(const Replica&) const = default;

 private:
  int64_t index_ = -1;
};

/// Describes a communication graph: element i lists the neighbors of worker i, starting with i itself. Workers are
/// given as indices into Membership::owners(), the list of the workers that hold a model.
using Neighbors = std::vector<std::vector<int64_t>>;

/// Tracks which workers take part in a run and on which rank each one runs.
///
/// Workers keep their IDs 0 .. N - 1 for the whole run. A worker is *alive* unless it has failed or not yet joined. An
/// *owner* is an alive worker that holds a model: all of them, unless there are fewer models than workers. Each rank
/// holds one replica per local owner. Mixing matrices and other per-model lists follow the order of owners().
/// Functions that take a worker ID throw Error(kUsage) if it is out of range, except is_alive().
class Membership {
 public:
  /// Creates the view of rank `rank` out of `processes`, with every worker alive.
  Membership(Placement placement, int rank, int processes);

  /// Returns N, the number of workers, alive or not.
  int64_t workers() const { return std::ssize(placement_.worker); }
  /// Returns the number of alive workers.
  int64_t size() const { return std::ssize(alive_); }
  /// Returns the IDs of the alive workers in ascending order.
  const std::vector<int64_t>& alive() const { return alive_; }
  /// Returns true if `worker` is alive.
  bool is_alive(int64_t worker) const { return std::binary_search(alive_.begin(), alive_.end(), worker); }

  /// Returns the IDs of the workers that hold a model.
  const std::vector<int64_t>& owners() const { return owners_; }
  /// Returns true if there are fewer models than alive workers, so that models migrate between workers.
  bool roaming() const { return owners_.size() < alive_.size(); }
  /// Returns the index of `worker` in owners(), or -1 if it holds no model.
  int64_t owner_index(int64_t worker) const { return owner_index_[checked(worker)]; }

  /// Returns the IDs of this rank's workers that hold a model. Replica r of a batched model belongs to element r.
  const std::vector<int64_t>& local_workers() const { return local_workers_; }
  /// Returns the number of workers that run on this rank, alive or not.
  int64_t workers_of_rank() const { return std::ranges::count(placement_.worker, rank_); }
  /// Returns the local replica of `worker`, which converts to false if there is none.
  Replica replica_of(int64_t worker) const { return replica_of_[checked(worker)]; }
  /// Returns the rank on which `worker` runs.
  int rank_of(int64_t worker) const { return placement_.worker[checked(worker)]; }
  /// Returns the rank on which owners()[index] runs.
  int owner_rank(int64_t index) const { return rank_of(owners_[index]); }
  /// Returns the rank on which the server runs.
  static constexpr int server_rank() { return 0; }
  /// Returns true if the server runs on this rank.
  bool is_server() const { return rank_ == server_rank(); }
  /// Returns true if the run has more than one process.
  bool is_distributed() const { return processes_ > 1; }

  /// Returns the halo of this rank: the sorted IDs of the remote workers that are neighbors of local ones. Copies of
  /// their models (halo replicas) follow the replicas of local_workers(). Empty in a single process.
  std::vector<int64_t> halo_workers(const Neighbors& neighbors) const { return halo_workers(neighbors, rank_); }
  /// Returns the sorted IDs of the workers that do not run on `rank`, but are neighbors of a worker that does.
  std::vector<int64_t> halo_workers(const Neighbors& neighbors, int rank) const;
  /// Returns the neighbors of each local worker as replica indices. A remote neighbor is represented by the local copy
  /// of its model; see halo_workers().
  Neighbors replicas_of(const Neighbors& neighbors) const;

  /// Sets the alive workers (sorted) and removes the others from owners(). If `alive` is empty, owners() is unchanged,
  /// so that the last models can still be inspected.
  void set_alive(std::vector<int64_t> alive);
  /// Sets the workers that hold a model.
  void set_owners(std::vector<int64_t> owners);

 private:
  /// Returns `worker`. Throws Error(kUsage) if it is out of range.
  int64_t checked(int64_t worker) const {
    if (worker < 0 || worker >= workers())
      fail(ErrorCode::kUsage, "got worker ID {}, expected one from 0 to {}", worker, workers() - 1);
    return worker;
  }

  Placement placement_;
  int rank_;
  int processes_;
  std::vector<int64_t> alive_;
  std::vector<int64_t> owners_;
  std::vector<int64_t> local_workers_;
  std::vector<int64_t> owner_index_;  // [N]; -1 for workers without a model
  std::vector<Replica> replica_of_;   // [N]
};

}  // namespace agon
