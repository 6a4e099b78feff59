#pragma once

#include <vector>

#include "engine/comm/transport.h"

namespace agon {

/// Copies device memory between processes. All processes list the same copies in the same order, each with its own
/// pointers (those of other processes are ignored); run() makes them all at once.
class P2PBatch {
 public:
  P2PBatch(Device& device, const Communicator& processes, Transport& transport)
      : device_(device), here_(processes.rank()), transport_(transport) {}

  /// Copies `source` on process `from` to `target` on process `to`.
  void move(int from, const void* source, int to, void* target, size_t bytes);
  void run();

 private:
  Device& device_;
  int here_;
  Transport& transport_;
  std::vector<P2POp> moves_;
};

}  // namespace agon
