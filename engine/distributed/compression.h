#pragma once

#include <cstddef>
#include <cstdint>

namespace agon {

class Device;
struct Tensor;

/// Describes the lossy compression of generated batches and feedback. Receivers see the lossy values even in a single
/// process, so results do not depend on the placement of workers.
struct Compression {
  /// Selects the codec.
  enum class Kind {
    kNone,  ///< 4 bytes per value
    kBf16,  ///< 2 bytes per value
    kInt8,  ///< 1 byte per value, plus a 4-byte scale per sample
    kTopK,  ///< the largest magnitudes of each sample, 8 bytes each (index and value); the rest become 0
  };

  Kind kind = Kind::kNone;  ///< the codec
  double fraction = 1;      ///< fraction of each sample's values that kTopK keeps

  /// Returns the size in bytes of a message with `samples` samples of `values` floats each.
  int64_t bytes(int64_t samples, int64_t values) const;

  /// @cond INTERNAL
  /// Compresses and decompresses x [R, B, ...] in place.
  void round_trip(Device& device, const Tensor& x) const;
  /// Queues the compression of x [rows, cols] into `message`, bytes(rows, cols) bytes of device memory.
  void pack(Device& device, const float* x, int64_t rows, int64_t cols, std::byte* message) const;
  /// Queues the decompression of `message` into x [rows, cols]. The result is bitwise identical to that of
  /// round_trip(), except that with kInt8 a row that contains a NaN becomes all NaN.
  void unpack(Device& device, const std::byte* message, int64_t rows, int64_t cols, float* x) const;
  /// @endcond
};

}  // namespace agon
