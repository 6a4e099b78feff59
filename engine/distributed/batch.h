#pragma once

#include <cstdint>
#include <memory>

#include "engine/nn/graph/tensor.h"

namespace agon {

/// Refers to samples and their class labels in device memory. Does not own the memory.
struct Batch {
  Tensor x;  ///< [replicas, batch, ...]
  Labels y;  ///< [replicas, batch]; null for unlabeled samples

  /// Returns a view of samples [begin, begin + count) of every replica.
  Batch rows(int64_t begin, int64_t count) const;
  /// Reshapes [1, batch, ...] to [replicas, batch / replicas, ...] without copying.
  Batch as_replicas(int64_t replicas) const;
  /// Returns a view of replicas [first, first + count). Throws Error(kUsage) unless they all exist.
  Batch replicas(int64_t first, int64_t count) const;
};

/// Owns the device memory of a Batch.
class BatchBuffer {
 public:
  /// Creates an empty buffer.
  BatchBuffer() = default;
  /// Allocates samples [replicas, batch, shape]. Also allocates labels [replicas, batch] if `labeled` is true.
  BatchBuffer(std::shared_ptr<Device> device, int64_t replicas, int64_t batch, Shape shape, bool labeled);

  /// Returns a view of all replicas.
  Batch view() const { return {x_.view(), y_.view()}; }
  /// Returns a view of the first `replicas` replicas.
  Batch view(int64_t replicas) const { return view().replicas(0, replicas); }

 private:
  TensorBuffer x_;
  LabelBuffer y_;
};

}  // namespace agon
