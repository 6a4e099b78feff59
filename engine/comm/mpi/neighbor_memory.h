#pragma once

// Reads messages from the memory of another rank on this machine, with one copy, as MPI itself does.

#include <mpi.h>

#include <atomic>
#include <cstdint>
#include <map>
#include <set>

namespace agon {

/// Lets a receiver fetch a message itself, and tell whether the sender has given it up meanwhile.
class NeighborMemory {
 public:
  /// Describes a message in its sender's memory.
  struct Offer {
    const void* data;
    uint64_t epoch;  ///< the sender's, while the message is valid
  };

  /// Finds out which ranks of `comm` share this machine and may read each other, which containers often forbid.
  /// Collective.
  void connect(MPI_Comm comm);
  /// Returns true if this rank can fetch() from `rank`.
  bool can_read(int rank) const { return readable_.contains(rank); }
  /// Returns true if `rank` can fetch() from this one.
  bool is_read_by(int rank) const { return readers_.contains(rank); }

  /// Returns an offer that is valid until withdraw_offers().
  Offer offer(const void* data) const { return {data, epoch_}; }
  /// Invalidates all offers, so that their memory may be reused.
  void withdraw_offers() { ++epoch_; }
  /// Copies the `bytes` that `rank` has offered. Returns false if it has died, or has withdrawn the offer by the end.
  bool fetch(int rank, const Offer& offer, void* to, size_t bytes) const;

 private:
  struct Neighbor {
    int rank;
    int pid;
    Offer epoch;  ///< the address of its epoch, and the first value
  };
  static bool has_epoch(const Neighbor& neighbor, uint64_t epoch);

  std::atomic<uint64_t> epoch_ = 0;
  std::map<int, Neighbor> readable_;  // by rank
  std::set<int> readers_;
};

}  // namespace agon
