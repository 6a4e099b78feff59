#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <vector>

#include "engine/nn/tensor.h"
#include "kernels/device.h"

namespace agon {

/// How the floats of generated batches and of feedback are sent: as they are, or in fewer bits. Receivers get the less
/// exact values, also when all participants are in one process.
struct Compression {
  enum class Kind {
    kNone,
    kBf16,  ///< 2 bytes a value
    kInt8,  ///< 1 byte a value, and 4 bytes a sample for its scale
    kTopK,  ///< the values of largest magnitude in each sample, 4 bytes each and 4 for their place; the others become 0
  };
  Kind kind = Kind::kNone;
  double share = 1;  ///< kTopK: the share of a sample's values that is sent

  /// Bytes of a message of `samples` samples of `values` floats each.
  int64_t bytes(int64_t samples, int64_t values) const;
  /// Replaces x [R, B, ...] with the values that arrive. `error` [R, B, ...], if given, keeps what the compression
  /// loses, and the next call adds it to x.
  void send(Device& device, const Tensor& x, const StridedPtr<float>& error = {}) const;

  /// Packs x [rows, cols] in host memory into a message of bytes(rows, cols); unpack() gives the same bits that send()
  /// leaves (with kInt8 a row that holds a NaN becomes all NaN). kSent: x has been through send() already.
  enum class Values { kAsTheyAre, kSent };
  std::vector<std::byte> pack(const float* x, int64_t rows, int64_t cols, Values values = Values::kAsTheyAre) const;
  void unpack(std::span<const std::byte> message, int64_t rows, int64_t cols, float* x) const;

 private:
  int64_t kept(int64_t values) const;
};

}  // namespace agon
