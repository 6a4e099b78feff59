#include "engine/distributed/compression.h"

#include <algorithm>
#include <cmath>

#include "engine/nn/graph/tensor.h"
#include "kernels/common/packing.h"

namespace agon {
namespace {

/// Returns how many of a sample's `values` kTopK keeps: at least 1.
int64_t kept_values(double fraction, int64_t values) {
  return std::clamp<int64_t>(std::llround(fraction * static_cast<double>(values)), 1, std::max<int64_t>(1, values));
}

/// Returns the device's codec for a `kind` other than kNone.
ops::Compress::Codec codec_of(Compression::Kind kind) {
  using Kind = Compression::Kind;
  using Codec = ops::Compress::Codec;
  if (kind == Kind::kBf16) return Codec::kBf16;
  if (kind == Kind::kInt8) return Codec::kInt8;
  return Codec::kTopK;
}

}  // namespace

int64_t Compression::bytes(int64_t samples, int64_t values) const {
  if (kind == Kind::kNone) return samples * values * 4;
  return samples * packing::row_bytes(codec_of(kind), values, kept_values(fraction, values));
}

void Compression::round_trip(Device& device, const Tensor& x) const {
  if (kind == Kind::kNone) return;
  device.run(ops::Compress{.codec = codec_of(kind),
                           .replicas = x.replicas,
                           .rows = x.batch,
                           .cols = x.row_size(),
                           .x = x.block(),
                           .keep = kept_values(fraction, x.row_size())});
}

void Compression::pack(Device& device, const float* x, int64_t rows, int64_t cols, std::byte* message) const {
  if (kind == Kind::kNone) return device.copy(message, x, static_cast<size_t>(bytes(rows, cols)));
  device.run(ops::Compress{.codec = codec_of(kind),
                           .replicas = 1,
                           .rows = rows,
                           .cols = cols,
                           .x = {const_cast<float*>(x), 0},
                           .keep = kept_values(fraction, cols),
                           .packed = message});
}

void Compression::unpack(Device& device, const std::byte* message, int64_t rows, int64_t cols, float* x) const {
  if (kind == Kind::kNone) return device.copy(x, message, static_cast<size_t>(bytes(rows, cols)));
  device.run(ops::Decompress{codec_of(kind), rows, cols, message, x, kept_values(fraction, cols)});
}

}  // namespace agon
