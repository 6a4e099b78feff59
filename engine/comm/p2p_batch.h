#pragma once

#include <vector>

#include "engine/comm/transport.h"

namespace agon {

/// Collects point-to-point copies of device memory and runs them together, like torch.distributed.batch_isend_irecv.
/// Every rank must add the same copies in the same order. Pointers that belong to other ranks are ignored.
class P2PBatch {
 public:
  /// Creates an empty batch. `transport` must outlive it.
  explicit P2PBatch(Transport& transport) : transport_(transport) {}

  /// Adds a copy from `source` on rank `from` to `target` on rank `to`. A copy within one rank is queued on the device
  /// immediately.
  void add(int from, const void* source, int to, void* target, size_t bytes);
  /// Runs the copies and empties the batch. Collective. Throws what the Transport throws.
  void run();

 private:
  Transport& transport_;
  std::vector<P2POp> ops_;
};

}  // namespace agon
