#pragma once

// Lets the convolutions of one list of operations share the weights that they transpose for cuDNN.

#include <optional>
#include <vector>

#include "kernels/cuda/runtime/graph_cache.h"

namespace agon::cuda {

/// Plans a WeightCopy for each convolution whose weights another one of the list reads too. No copy outlasts the list,
/// so its graph does not depend on what has run before.
class TransposedWeights {
 public:
  /// Places the copies within `max_bytes`. A copy's memory is reused after its last reader.
  TransposedWeights(const std::vector<Operation>& operations, int64_t max_bytes);

  /// Returns the copy of an operation, or null if it has none.
  WeightCopy* of(size_t operation) { return copy_of_[operation] ? &copies_[*copy_of_[operation]] : nullptr; }

 private:
  std::vector<std::optional<size_t>> copy_of_;  // by operation
  std::vector<WeightCopy> copies_;
};

}  // namespace agon::cuda
