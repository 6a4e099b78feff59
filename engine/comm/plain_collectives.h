#pragma once

#include <cstddef>

namespace agon {

/// Gives agon-bench the collectives of a communicator's library, as a baseline. They detect no failures.
class PlainCollectives {
 public:
  /// Selects a collective. kExchange sends the buffer's first message to the next rank, and receives its second.
  enum class Kind { kScatter, kGather, kExchange, kBroadcast, kAllReduce };

  virtual ~PlainCollectives() = default;
  /// Runs a collective in place, like Transport. `buffer` holds one message of `bytes` for each rank, on the host.
  virtual void run_plain(Kind kind, std::byte* buffer, int bytes) = 0;
};

}  // namespace agon
