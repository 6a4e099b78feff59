#include "engine/distributed/compression.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>

#include "kernels/common/bfloat16.h"
#include "kernels/common/top_k.h"
#include "kernels/error.h"

namespace agon {

int64_t Compression::kept(int64_t values) const {
  return std::clamp<int64_t>(std::llround(fraction * static_cast<double>(values)), 1, values);
}

int64_t Compression::bytes(int64_t samples, int64_t values) const {
  switch (kind) {
    case Kind::kNone:
      return samples * values * 4;
    case Kind::kBf16:
      return samples * values * 2;
    case Kind::kInt8:
      return samples * (values + 4);
    case Kind::kTopK:
      return samples * kept(values) * 8;
  }
  return 0;
}

void Compression::round_trip(Device& device, const Tensor& x, const StridedPtr<float>& error) const {
  using Codec = ops::Compress::Codec;
  if (kind == Kind::kNone) return;
  device.run(ops::Compress{.codec = kind == Kind::kBf16   ? Codec::kBf16
                                    : kind == Kind::kInt8 ? Codec::kInt8
                                                          : Codec::kTopK,
                           .replicas = x.replicas,
                           .rows = x.batch,
                           .cols = x.row_size(),
                           .x = x.block(),
                           .error = error,
                           .keep = kept(x.row_size())});
}

namespace {

/// Appends values to a message.
class Writer {
 public:
  explicit Writer(int64_t bytes) { message_.reserve(bytes); }
  template <class T>
  void put(T value) {
    const auto* const bytes = reinterpret_cast<const std::byte*>(&value);
    message_.insert(message_.end(), bytes, bytes + sizeof(T));
  }
  std::vector<std::byte> message() && { return std::move(message_); }

 private:
  std::vector<std::byte> message_;
};

/// Reads values from a message in order.
class Reader {
 public:
  explicit Reader(std::span<const std::byte> message) : next_(message.data()) {}
  template <class T>
  T get() {
    T value;
    std::memcpy(&value, next_, sizeof(T));
    next_ += sizeof(T);
    return value;
  }

 private:
  const std::byte* next_;
};

float largest_magnitude(const float* x, int64_t cols) {
  float largest = 0;
  for (int64_t i = 0; i < cols; ++i) largest = std::isnan(x[i]) || std::abs(x[i]) > largest ? std::abs(x[i]) : largest;
  return largest;
}

float quantize(float x, float scale) {
  return scale > 0 && std::isfinite(scale) ? std::nearbyint(x / scale) + 0.f : 0.f;
}

/// Returns the scale of symmetric int8 quantization, which maps the largest magnitude to 127.
float int8_scale(const float* x, int64_t cols) { return largest_magnitude(x, cols) / 127.f; }

/// Returns the scale with which `x` was quantized. Because 127 * scale was rounded, int8_scale() may be off by 2 ulp.
float recover_int8_scale(const float* x, int64_t cols) {
  const float estimate = int8_scale(x, cols), infinity = std::numeric_limits<float>::infinity();
  const float below = std::nextafter(estimate, 0.f), above = std::nextafter(estimate, infinity);
  for (const float scale : {estimate, below, above, std::nextafter(below, 0.f), std::nextafter(above, infinity)})
    if (std::all_of(x, x + cols, [&](float value) { return quantize(value, scale) * scale == value; })) return scale;
  return estimate;  // x is not finite
}

}  // namespace

std::vector<std::byte> Compression::pack(const float* x, int64_t rows, int64_t cols, Values values) const {
  Writer message(bytes(rows, cols));
  for (int64_t row = 0; row < rows; ++row, x += cols) switch (kind) {
      case Kind::kNone:
        for (int64_t i = 0; i < cols; ++i) message.put(x[i]);
        break;
      case Kind::kBf16:
        for (int64_t i = 0; i < cols; ++i) message.put(to_bfloat16(x[i]));
        break;
      case Kind::kInt8: {
        const float scale = values == Values::kRoundTripped ? recover_int8_scale(x, cols) : int8_scale(x, cols);
        message.put(scale);
        for (int64_t i = 0; i < cols; ++i) message.put(static_cast<int8_t>(quantize(x[i], scale)));
        break;
      }
      case Kind::kTopK:
        for (const int32_t i : top_k_indices(x, cols, kept(cols))) {
          message.put(i);
          message.put(x[i]);
        }
        break;
    }
  return std::move(message).message();
}

void Compression::unpack(std::span<const std::byte> message, int64_t rows, int64_t cols, float* x) const {
  Reader from(message);
  for (int64_t row = 0; row < rows; ++row, x += cols) switch (kind) {
      case Kind::kNone:
        for (int64_t i = 0; i < cols; ++i) x[i] = from.get<float>();
        break;
      case Kind::kBf16:
        for (int64_t i = 0; i < cols; ++i) x[i] = to_float(from.get<Bfloat16>());
        break;
      case Kind::kInt8: {
        const auto scale = from.get<float>();
        for (int64_t i = 0; i < cols; ++i) x[i] = static_cast<float>(from.get<int8_t>()) * scale;
        break;
      }
      case Kind::kTopK:
        std::fill_n(x, cols, 0.f);
        for (int64_t i = 0; i < kept(cols); ++i) {
          const auto index = from.get<int32_t>();
          x[std::clamp<int64_t>(index, 0, cols - 1)] = from.get<float>();
        }
        break;
    }
}

}  // namespace agon
