#pragma once

#include <cstddef>
#include <vector>

#include "engine/comm/p2p_batch.h"
#include "engine/distributed/compression.h"

namespace agon {

/// Batches point-to-point copies like P2PBatch, but compresses floats that travel between ranks. The received values
/// are bitwise identical to the result of Compression::round_trip(). Copies within a rank are not compressed.
class CompressedP2PBatch {
 public:
  /// Creates an empty batch. `values` says whether the sources have already been through Compression::round_trip().
  CompressedP2PBatch(Device& device, Communicator& processes, Transport& transport, const Compression& compression,
                     Compression::Values values = Compression::Values::kOriginal)
      : device_(device),
        processes_(processes),
        compression_(compression),
        values_(values),
        uncompressed_(device, processes, transport) {}

  /// Adds a compressed copy of `source` [rows, cols] on rank `from` to `target` on rank `to`. Each row is one sample.
  void add(int from, const float* source, int to, float* target, int64_t rows, int64_t cols);
  /// Adds an uncompressed copy of `count` labels.
  void add(int from, const int32_t* source, int to, int32_t* target, int64_t count) {
    uncompressed_.add(from, source, to, target, static_cast<size_t>(count) * sizeof(int32_t));
  }
  /// Performs all added copies and empties the batch. Throws ProcessFailure if a rank dies meanwhile.
  void run();

 private:
  /// Holds one compressed send or receive.
  struct Message {
    int peer;       ///< the other rank
    float* floats;  ///< [rows, cols] in local device memory
    int64_t rows;
    int64_t cols;
    std::vector<std::byte> packed;
  };

  Device& device_;
  Communicator& processes_;
  const Compression compression_;
  const Compression::Values values_;
  P2PBatch uncompressed_;
  std::vector<Message> out_;
  std::vector<Message> in_;
};

}  // namespace agon
