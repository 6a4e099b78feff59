#pragma once

#include <cstddef>
#include <vector>

#include "engine/comm/p2p_batch.h"
#include "engine/distributed/compression.h"

namespace agon {

/// A P2PBatch for floats that are sent in fewer bits, as `compression` says. What arrives has the bits that
/// Compression::send() computes. Copies within a process are not compressed.
class CompressedP2PBatch {
 public:
  using Values = Compression::Values;
  CompressedP2PBatch(Device& device, Communicator& processes, Transport& transport, const Compression& compression,
                     Values values = Values::kAsTheyAre)
      : device_(device),
        processes_(processes),
        compression_(compression),
        values_(values),
        plain_(device, processes, transport) {}

  /// `rows` samples of `cols` floats each.
  void move(int from, const float* source, int to, float* target, int64_t rows, int64_t cols);
  /// What is never compressed, along with the rest.
  void move(int from, const int32_t* source, int to, int32_t* target, int64_t count) {
    plain_.move(from, source, to, target, static_cast<size_t>(count) * sizeof(int32_t));
  }
  void run();

 private:
  struct Parcel {
    int other;      ///< process
    float* floats;  ///< here
    int64_t rows, cols;
    std::vector<std::byte> packed;
  };

  Device& device_;
  Communicator& processes_;
  const Compression compression_;
  const Values values_;
  P2PBatch plain_;  // for what is not compressed
  std::vector<Parcel> out_, in_;
};

}  // namespace agon
