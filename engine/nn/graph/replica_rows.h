#pragma once

#include <cstdint>

#include "engine/nn/graph/tensor.h"

namespace agon {

/// Points to one block of device memory per replica, like StridedPtr, and knows how many there are. The accessors check
/// their arguments in every build, because a peer can influence which replica is asked for.
template <class T>
struct ReplicaRows : StridedPtr<T> {
  ReplicaRows() = default;
  ReplicaRows(StridedPtr<T> rows, int64_t replicas) : StridedPtr<T>(rows), replicas(replicas) {}

  /// Returns the block of a replica. Throws Error(kUsage) if there is none.
  T* at(int64_t replica) const { return slice(replica, 1).data; }
  /// Returns the blocks of replicas [first, first + count). Throws Error(kUsage) unless they all exist.
  ReplicaRows slice(int64_t first, int64_t count) const {
    if (first < 0 || count < 0 || first > replicas - count)
      fail(ErrorCode::kUsage, "replica index out of range: expected at most {} replicas from 0, got {} from {}",
           replicas, count, first);
    return {{this->data ? StridedPtr<T>::at(first) : nullptr, this->stride}, count};
  }

  int64_t replicas = 0;  ///< number of blocks
};

/// Returns the replicas of `tensor`.
inline ReplicaRows<float> replica_rows(const Tensor& tensor) { return {tensor.block(), tensor.replicas}; }

}  // namespace agon
