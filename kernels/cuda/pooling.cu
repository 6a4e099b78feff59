// Pooling, blurring and upsampling of channels-last images, one thread per output element. Gradients are gathered from
// the windows that contain an element, in order, so no atomics are needed.
#include <cmath>
#include <limits>

#include "kernels/common/blur.h"
#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// Locates an element of an image: channel, column, row, sample.
struct Coord {
  int64_t c, w, h, b;
};
/// Splits a flat index in [B, H, W, C] into its coordinates.
struct ImageIndexer {
  Divisor channels, width, height;
  AGON_DEVICE_INLINE Coord coord(uint32_t element) const {
    const auto [pixel, c] = channels.divmod(element);
    const auto [batch_row, w] = width.divmod(pixel);
    const auto [b, h] = height.divmod(batch_row);
    return {.c = c, .w = w, .h = h, .b = b};
  }
};

AGON_DEVICE_INLINE int64_t max_of(int64_t a, int64_t b) { return a > b ? a : b; }
AGON_DEVICE_INLINE int64_t min_of(int64_t a, int64_t b) { return a < b ? a : b; }

/// Holds the part of a window that lies inside the image.
struct Window {
  int64_t top, bottom, left, right;
  template <class Op>
  AGON_DEVICE_INLINE Window(const Op& op, int64_t i, int64_t j)
      : top(max_of(i * op.stride - op.pad, 0)),
        bottom(min_of(i * op.stride - op.pad + op.kernel, op.height)),
        left(max_of(j * op.stride - op.pad, 0)),
        right(min_of(j * op.stride - op.pad + op.kernel, op.width)) {}
  /// Returns the divisor of an average.
  template <class Op>
  AGON_DEVICE_INLINE float size(const Op& op) const {
    const bool padded = op.kind == ops::Pool::Kind::kPaddedAverage;
    return static_cast<float>(padded ? op.kernel * op.kernel : (bottom - top) * (right - left));
  }
};

/// Computes element e of y: the maximum or the average of its window. With op.tangent, max pooling writes the tangent
/// at the position of the maximum instead.
struct Pool {
  ops::Pool op;
  ImageIndexer out;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const Coord p = out.coord(e);
    const Window window(op, p.h, p.w);
    const auto index = [&](int64_t u, int64_t v) { return ((p.b * op.height + u) * op.width + v) * op.channels + p.c; };
    const bool is_max_pool = op.kind == ops::Pool::Kind::kMax;
    float result = is_max_pool ? -std::numeric_limits<float>::infinity() : 0.f;
    int64_t argmax = index(window.top, window.left);
    for (int64_t u = window.top; u < window.bottom; ++u)
      for (int64_t v = window.left; v < window.right; ++v) {
        const float value = op.x.at(r)[index(u, v)];
        if (!is_max_pool) {
          result += value;
        } else if (value > result || value != value) {  // As in PyTorch, a NaN becomes the maximum, and then stays.
          result = value;
          argmax = index(u, v);
        }
      }
    op.y.at(r)[e] = !is_max_pool ? result / window.size(op) : op.tangent ? op.tangent.at(r)[argmax] : result;
  }
};

/// Computes element e of dx by summing over the windows that contain it.
struct PoolGrad {
  ops::PoolGrad op;
  ImageIndexer in;
  Divisor stride;

  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const Coord p = in.coord(e);
    // The windows that hold row h are those with i * stride - pad <= h < i * stride - pad + kernel.
    const int64_t top = first(p.h), bottom = min_of(strides(p.h + op.pad) + 1, op.out_height);
    const int64_t left = first(p.w), right = min_of(strides(p.w + op.pad) + 1, op.out_width);
    float sum = 0.f;
    for (int64_t i = top; i < bottom; ++i)
      for (int64_t j = left; j < right; ++j) sum += contribution(r, p, i, j);
    op.dx.at(r)[e] = sum;
  }
  AGON_DEVICE_INLINE int64_t strides(int64_t pixels) const { return stride.quotient(static_cast<uint32_t>(pixels)); }
  AGON_DEVICE_INLINE int64_t first(int64_t h) const { return strides(max_of(h + op.pad - op.kernel + op.stride, 0)); }
  /// Returns the part of the gradient of window (i, j) that goes to the input element at p.
  AGON_DEVICE_INLINE float contribution(int64_t r, const Coord& p, int64_t i, int64_t j) const {
    const Window window(op, i, j);
    const int64_t out = ((p.b * op.out_height + i) * op.out_width + j) * op.channels + p.c;
    const float dy = op.dy.at(r)[out];
    if (op.kind != ops::Pool::Kind::kMax) return dy / window.size(op);
    const float* x = op.x.at(r) + p.b * op.height * op.width * op.channels + p.c;
    const float largest = op.y.at(r)[out];
    if (x[(p.h * op.width + p.w) * op.channels] != largest) return 0.f;
    for (int64_t u = window.top; u <= p.h; ++u)  // only the first maximum gets the gradient
      for (int64_t v = window.left; v < (u == p.h ? p.w : window.right); ++v)
        if (x[(u * op.width + v) * op.channels] == largest) return 0.f;
    return dy;
  }
};

/// Computes element e of the blurred image, or of the input gradient.
struct Blur {
  ops::Blur op;
  BlurGeometry g;
  ImageIndexer target;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const Coord p = target.coord(e);
    const float* const source = (op.backwards ? op.y : op.x).at(r) + p.b * g.source.area() * op.channels + p.c;
    // The binomial filters are [1, 1], [1, 2, 1] and [1, 3, 3, 1], so the 2-D weights add up to 4^order.
    const auto weight = [&](int64_t tap) { return tap == 0 || tap == op.order ? 1.f : static_cast<float>(op.order); };
    float sum = 0.f;
    for (int64_t u = 0; u <= op.order; ++u) {
      const int64_t row = g.source_index(p.h, u, g.source.height);
      if (row < 0) continue;
      for (int64_t v = 0; v <= op.order; ++v)
        if (const int64_t col = g.source_index(p.w, v, g.source.width); col >= 0)
          sum = std::fma(weight(u) * weight(v), source[(row * g.source.width + col) * op.channels], sum);
    }
    (op.backwards ? op.x : op.y).at(r)[e] = sum * (op.scale / static_cast<float>(1 << 2 * op.order));
  }
};

struct Upsample {
  ops::Upsample op;
  ImageIndexer out;
  Divisor factor;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const Coord p = out.coord(e);
    const int64_t h = factor.quotient(static_cast<uint32_t>(p.h)), w = factor.quotient(static_cast<uint32_t>(p.w));
    op.y.at(r)[e] = op.x.at(r)[((p.b * op.height + h) * op.width + w) * op.channels + p.c];
  }
};

/// Computes element e of dx, the sum of an f x f block of dy.
struct UpsampleGrad {
  ops::UpsampleGrad op;
  ImageIndexer in;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t e) const {
    const Coord p = in.coord(e);
    const int64_t f = op.factor, width = op.width * f;
    const float* dy = op.dy.at(r) + ((p.b * op.height + p.h) * f * width + p.w * f) * op.channels + p.c;
    float sum = 0.f;
    for (int64_t u = 0; u < f; ++u)
      for (int64_t v = 0; v < f; ++v) sum += dy[(u * width + v) * op.channels];
    op.dx.at(r)[e] = sum;
  }
};

ImageIndexer indexer(int64_t height, int64_t width, int64_t channels) {
  return {Divisor(channels), Divisor(width), Divisor(height)};
}

}  // namespace

void launch(Context& context, const ops::Pool& op) {
  launch_each_index(context, op.replicas, op.batch * op.out_height * op.out_width * op.channels,
                    Pool{op, indexer(op.out_height, op.out_width, op.channels)});
}

void launch(Context& context, const ops::PoolGrad& op) {
  launch_each_index(context, op.replicas, op.batch * op.height * op.width * op.channels,
                    PoolGrad{op, indexer(op.height, op.width, op.channels), Divisor(op.stride)});
}

void launch(Context& context, const ops::Blur& op) {
  const BlurGeometry g(op);
  launch_each_index(context, op.replicas, op.batch * g.target.area() * op.channels,
                    Blur{op, g, indexer(g.target.height, g.target.width, op.channels)});
}

void launch(Context& context, const ops::Upsample& op) {
  const int64_t height = op.height * op.factor, width = op.width * op.factor;
  launch_each_index(context, op.replicas, op.batch * height * width * op.channels,
                    Upsample{op, indexer(height, width, op.channels), Divisor(op.factor)});
}

void launch(Context& context, const ops::UpsampleGrad& op) {
  launch_each_index(context, op.replicas, op.batch * op.height * op.width * op.channels,
                    UpsampleGrad{op, indexer(op.height, op.width, op.channels)});
}

}  // namespace agon::cuda
