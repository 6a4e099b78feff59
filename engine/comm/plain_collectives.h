#pragma once

#include <cstddef>

namespace agon {

/// Exposes the native collectives of a backend's library, such as MPI_Scatter, as a baseline for agon-bench. They do
/// not detect failures.
class PlainCollectives {
 public:
  /// Selects a collective. kExchange is a ring: each rank sends the first message in its buffer to the next rank, and
  /// receives the previous rank's as the second message.
  enum class Kind { kScatter, kGather, kExchange, kBroadcast, kAllReduce };

  virtual ~PlainCollectives() = default;
  /// Runs a collective in place, like Transport. `buffer` holds one message of `bytes` for each rank, on the host.
  virtual void run_plain(Kind kind, std::byte* buffer, int bytes) = 0;
};

}  // namespace agon
