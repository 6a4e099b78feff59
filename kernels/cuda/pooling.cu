// Pooling and upsampling of channels-last images, one thread per pack of channels of an output pixel. Gradients are
// gathered from the windows that contain a pixel, in order, so no atomics are needed.
#include <limits>

#include "kernels/cuda/image_index.cuh"

namespace agon::cuda {
namespace {

/// Holds the pixels [top, bottom) x [left, right).
struct Rectangle {
  uint32_t top, bottom, left, right;

  /// Calls visit(row, column) for each pixel, in row-major order.
  template <class Visit>
  __device__ void each(const Visit& visit) const {
#pragma unroll 1  // Most windows are small, and unrolling would spill registers.
    for (uint32_t row = top; row < bottom; ++row)
#pragma unroll 2
      for (uint32_t col = left; col < right; ++col) visit(row, col);
  }
};

/// Holds the geometry of ops::Pool or ops::PoolGrad.
struct Windows {
  ImageIndexer in, out;
  Divisor stride;
  uint32_t kernel, pad;
  bool counts_padding;

  explicit Windows(const auto& op)
      : in(op.batch, op.height, op.width, op.channels),
        out(op.batch, op.out_height, op.out_width, op.channels),
        stride(op.stride),
        kernel(static_cast<uint32_t>(op.kernel)),
        pad(static_cast<uint32_t>(op.pad)),
        counts_padding(op.kind == ops::Pool::Kind::kPaddedAverage) {}

  /// Returns the part of the window of output pixel (i, j) that lies inside the image.
  __device__ Rectangle of(uint32_t i, uint32_t j) const {
    const uint32_t top = i * stride.value(), left = j * stride.value();  // in the padded image
    return {excess(top, pad), std::min(excess(top + kernel, pad), in.height()), excess(left, pad),
            std::min(excess(left + kernel, pad), in.width())};
  }
  /// Returns the output pixels whose windows contain the input pixel (h, w).
  __device__ Rectangle containing(uint32_t h, uint32_t w) const {
    const auto first = [&](uint32_t at) { return stride.quotient(excess(at + pad + stride.value(), kernel)); };
    return {first(h), std::min(stride.quotient(h + pad) + 1, out.height()), first(w),
            std::min(stride.quotient(w + pad) + 1, out.width())};
  }
  /// Returns the divisor of a window's average.
  __device__ float size(const Rectangle& window) const {
    return static_cast<float>(counts_padding ? kernel * kernel
                                             : (window.bottom - window.top) * (window.right - window.left));
  }

 private:
  static __device__ uint32_t excess(uint32_t a, uint32_t b) { return a > b ? a - b : 0; }
};

template <int kWidth>
struct AveragePool {
  ops::Pool op;
  Windows windows;
  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = windows.out.coord(pack * kWidth);
    const Rectangle window = windows.of(p.h, p.w);
    Pack<kWidth> sum{};
    window.each([&](uint32_t u, uint32_t v) {
      sum = sum + Pack<kWidth>::load(op.x.at(r) + windows.in.index({p.b, u, v, p.c}));
    });
    (sum / windows.size(window)).store(op.y.at(r) + pack * kWidth);
  }
};

template <int kWidth>
struct AveragePoolGrad {
  ops::PoolGrad op;
  Windows windows;
  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = windows.in.coord(pack * kWidth);
    Pack<kWidth> sum{};
    windows.containing(p.h, p.w).each([&](uint32_t i, uint32_t j) {
      const auto dy = Pack<kWidth>::load(op.dy.at(r) + windows.out.index({p.b, i, j, p.c}));
      sum = sum + dy / windows.size(windows.of(i, j));
    });
    sum.store(op.dx.at(r) + pack * kWidth);
  }
};

/// Computes element e of y: the maximum of its window or, with op.tangent, the tangent at the position of the maximum.
struct MaxPool {
  ops::Pool op;
  Windows windows;
  __device__ void operator()(int64_t r, uint32_t e) const {
    const Coord p = windows.out.coord(e);
    const Rectangle window = windows.of(p.h, p.w);
    float largest = -std::numeric_limits<float>::infinity();
    uint32_t argmax = windows.in.index({p.b, window.top, window.left, p.c});
    window.each([&](uint32_t u, uint32_t v) {
      const uint32_t index = windows.in.index({p.b, u, v, p.c});
      // As in PyTorch, a NaN becomes the maximum, and then stays.
      if (const float value = op.x.at(r)[index]; value > largest || value != value) {
        largest = value;
        argmax = index;
      }
    });
    op.y.at(r)[e] = op.tangent ? op.tangent.at(r)[argmax] : largest;
  }
};

/// Computes element e of dx by summing over the windows whose first maximum it is.
struct MaxPoolGrad {
  ops::PoolGrad op;
  Windows windows;
  __device__ void operator()(int64_t r, uint32_t e) const {
    const Coord p = windows.in.coord(e);
    const float value = op.x.at(r)[e];
    float sum = 0.f;
    windows.containing(p.h, p.w).each([&](uint32_t i, uint32_t j) {
      const uint32_t out = windows.out.index({p.b, i, j, p.c});
      if (value != op.y.at(r)[out]) return;
      const Rectangle window = windows.of(i, j);
      for (uint32_t u = window.top; u <= p.h; ++u)
        for (uint32_t v = window.left; v < (u == p.h ? p.w : window.right); ++v)
          if (op.x.at(r)[windows.in.index({p.b, u, v, p.c})] == value) return;
      sum += op.dy.at(r)[out];
    });
    op.dx.at(r)[e] = sum;
  }
};

template <int kWidth>
struct Upsample {
  ops::Upsample op;
  ImageIndexer in, out;
  Divisor factor;
  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = out.coord(pack * kWidth);
    const uint32_t source = in.index({p.b, factor.quotient(p.h), factor.quotient(p.w), p.c});
    Pack<kWidth>::load(op.x.at(r) + source).store(op.y.at(r) + pack * kWidth);
  }
};

/// Computes one pack of dx, the sum of an f x f block of dy.
template <int kWidth>
struct UpsampleGrad {
  ops::UpsampleGrad op;
  ImageIndexer in, out;
  __device__ void operator()(int64_t r, uint32_t pack) const {
    const Coord p = in.coord(pack * kWidth);
    const auto f = static_cast<uint32_t>(op.factor);
    Pack<kWidth> sum{};
    Rectangle{p.h * f, (p.h + 1) * f, p.w * f, (p.w + 1) * f}.each([&](uint32_t u, uint32_t v) {
      sum = sum + Pack<kWidth>::load(op.dy.at(r) + out.index({p.b, u, v, p.c}));
    });
    sum.store(op.dx.at(r) + pack * kWidth);
  }
};

}  // namespace

void launch(Context& context, const ops::Pool& op) {
  const Windows windows(op);
  if (op.kind == ops::Pool::Kind::kMax)
    return launch_each_index(context, op.replicas, windows.out.size(), MaxPool{op, windows});
  with_width(are_packed({op.x, op.y}, op.channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, windows.out.size() / kWidth, AveragePool<kWidth>{op, windows});
  });
}

void launch(Context& context, const ops::PoolGrad& op) {
  const Windows windows(op);
  if (op.kind == ops::Pool::Kind::kMax)
    return launch_each_index(context, op.replicas, windows.in.size(), MaxPoolGrad{op, windows});
  with_width(are_packed({op.dy, op.dx}, op.channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, windows.in.size() / kWidth, AveragePoolGrad<kWidth>{op, windows});
  });
}

void launch(Context& context, const ops::Upsample& op) {
  const ImageIndexer in(op.batch, op.height, op.width, op.channels);
  const ImageIndexer out(op.batch, op.height * op.factor, op.width * op.factor, op.channels);
  with_width(are_packed({op.x, op.y}, op.channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, out.size() / kWidth, Upsample<kWidth>{op, in, out, Divisor(op.factor)});
  });
}

void launch(Context& context, const ops::UpsampleGrad& op) {
  const ImageIndexer in(op.batch, op.height, op.width, op.channels);
  const ImageIndexer out(op.batch, op.height * op.factor, op.width * op.factor, op.channels);
  with_width(are_packed({op.dy, op.dx}, op.channels), [&]<int kWidth>() {
    launch_each_index(context, op.replicas, in.size() / kWidth, UpsampleGrad<kWidth>{op, in, out});
  });
}

}  // namespace agon::cuda
