#include "engine/distributed/compression.h"

#include <algorithm>
#include <cmath>

#include "kernels/common/packing.h"

namespace agon {

int64_t Compression::kept(int64_t values) const {
  return std::clamp<int64_t>(std::llround(fraction * static_cast<double>(values)), 1, std::max<int64_t>(1, values));
}

ops::Compress::Codec Compression::codec() const {
  using Codec = ops::Compress::Codec;
  return kind == Kind::kBf16 ? Codec::kBf16 : kind == Kind::kInt8 ? Codec::kInt8 : Codec::kTopK;
}

int64_t Compression::bytes(int64_t samples, int64_t values) const {
  if (kind == Kind::kNone) return samples * values * 4;
  return samples * packing::row_bytes(codec(), values, kept(values));
}

void Compression::round_trip(Device& device, const Tensor& x) const {
  if (kind == Kind::kNone) return;
  device.run(ops::Compress{.codec = codec(),
                           .replicas = x.replicas,
                           .rows = x.batch,
                           .cols = x.row_size(),
                           .x = x.block(),
                           .keep = kept(x.row_size())});
}

void Compression::pack(Device& device, const float* x, int64_t rows, int64_t cols, std::byte* message) const {
  if (kind == Kind::kNone) return device.copy(message, x, static_cast<size_t>(bytes(rows, cols)));
  device.run(ops::Compress{.codec = codec(),
                           .replicas = 1,
                           .rows = rows,
                           .cols = cols,
                           .x = {const_cast<float*>(x), 0},
                           .keep = kept(cols),
                           .packed = message});
}

void Compression::unpack(Device& device, const std::byte* message, int64_t rows, int64_t cols, float* x) const {
  if (kind == Kind::kNone) return device.copy(x, message, static_cast<size_t>(bytes(rows, cols)));
  device.run(ops::Decompress{codec(), rows, cols, message, x, kept(cols)});
}

}  // namespace agon
