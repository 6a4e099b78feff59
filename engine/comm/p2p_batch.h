#pragma once

#include <vector>

#include "engine/comm/transport.h"

namespace agon {

/// Collects point-to-point copies of device memory and runs them together, like torch.distributed.batch_isend_irecv.
/// Every rank must add the same copies in the same order. Pointers that belong to other ranks are ignored.
class P2PBatch {
 public:
  /// Creates an empty batch. `device` and `transport` must outlive it.
  P2PBatch(Device& device, const Communicator& processes, Transport& transport)
      : device_(device), rank_(processes.rank()), transport_(transport) {}

  /// Adds a copy from `source` on rank `from` to `target` on rank `to`. A copy within one rank is queued on the device
  /// immediately.
  void add(int from, const void* source, int to, void* target, size_t bytes);
  /// Runs the copies and empties the batch. Collective. Throws what Communicator::exchange() throws.
  void run();

 private:
  Device& device_;
  int rank_;
  Transport& transport_;
  std::vector<P2POp> ops_;
};

}  // namespace agon
