// Convolution as an implicit GEMM, which reads its patches directly from the images.
#include "kernels/cuda/conv/implicit_gemm.h"

#include <bit>

#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// Locates a pixel of y: its sample, and the top left corner of its window in x.
struct MapPixel {
  int64_t sample;
  int32_t top, left;
};

/// Locates an element within a window.
struct Tap {
  int32_t row, col, channel;
};

/// Points to the channels of one group of one replica, the operands of one GEMM.
struct Operands {
  int64_t r, group;
  float *x, *w, *y;
};

/// Holds the shape and the index arithmetic that all directions share.
struct Geometry {
  ops::Convolution op;
  int64_t in, out;  // channels per group
  Divisor groups, in_channels, out_channels, kernel_width, stride, out_height, out_width;

  explicit Geometry(const ops::Convolution& op)
      : op(op),
        in(op.in_channels / op.groups),
        out(op.out_channels / op.groups),
        groups(op.groups),
        in_channels(in),
        out_channels(out),
        kernel_width(op.kernel.width),
        stride(op.stride),
        out_height(op.out_height),
        out_width(op.out_width) {}

  /// Returns the operands of GEMM number z = replica * groups + group.
  AGON_DEVICE_INLINE Operands operands(int64_t z) const {
    const auto n = static_cast<uint32_t>(z);
    const int64_t r = groups.quotient(n), group = groups.remainder(n);
    return {r, group, op.x.at(r) + group * in, op.w.at(r) + group * out, op.y.at(r) + group * out};
  }

  AGON_DEVICE_INLINE MapPixel map_pixel(int64_t index) const {
    auto pixel = static_cast<uint32_t>(index);
    const auto col = static_cast<int32_t>(out_width.divmod(pixel)),
               row = static_cast<int32_t>(out_height.divmod(pixel));
    const auto step = static_cast<int32_t>(op.stride);
    return {static_cast<int64_t>(pixel), row * step - static_cast<int32_t>(op.pad.height),
            col * step - static_cast<int32_t>(op.pad.width)};
  }
  AGON_DEVICE_INLINE Tap tap(int64_t index) const {
    auto element = static_cast<uint32_t>(index);
    const uint32_t channel = in_channels.divmod(element), col = kernel_width.divmod(element);
    return {static_cast<int32_t>(element), static_cast<int32_t>(col), static_cast<int32_t>(channel)};
  }
  /// Returns the element of x under a tap of a window, or 0 in the padding.
  AGON_DEVICE_INLINE float patch(const float* x, const MapPixel& p, const Tap& t) const {
    const int32_t h = p.top + t.row, w = p.left + t.col;
    if (h < 0 || h >= op.height || w < 0 || w >= op.width) return 0.f;
    return x[((p.sample * op.height + h) * op.width + w) * op.in_channels + t.channel];
  }
};

/// Computes y [B H' W', Cout] = patches [B H' W', Kh Kw Cin] w [Kh Kw Cin, Cout].
struct Forward {
  Geometry g;
  struct Matrix {
    static constexpr bool kRowsOfADense = false, kColsOfBDense = true;
    const Geometry& g;
    Operands of;
    AGON_DEVICE_INLINE int64_t rows() const { return g.op.batch * g.op.out_height * g.op.out_width; }
    AGON_DEVICE_INLINE int64_t cols() const { return g.out; }
    AGON_DEVICE_INLINE int64_t depth() const { return g.op.kernel.area() * g.in; }
    AGON_DEVICE_INLINE MapPixel a_line(int64_t i) const { return g.map_pixel(i); }
    AGON_DEVICE_INLINE Tap a_depth(int64_t k) const { return g.tap(k); }
    AGON_DEVICE_INLINE float a(const MapPixel& p, const Tap& t) const { return g.patch(of.x, p, t); }
    AGON_DEVICE_INLINE int64_t b_line(int64_t j) const { return j; }
    AGON_DEVICE_INLINE int64_t b_depth(int64_t k) const { return k * g.op.out_channels; }
    AGON_DEVICE_INLINE float b(int64_t line, int64_t depth) const { return of.w[depth + line]; }
    AGON_DEVICE_INLINE void store(int64_t i, int64_t j, float value) const {
      of.y[i * g.op.out_channels + j] = ReplicaEpilogue(g.op.epilogue, of.r)(value, of.group * g.out + j);
    }
  };
  AGON_DEVICE_INLINE Matrix at(int64_t z) const { return {g, g.operands(z)}; }
};

/// Computes w [Kh Kw Cin, Cout] = patches^T [Kh Kw Cin, B H' W'] y [B H' W', Cout].
struct WeightGrad {
  Geometry g;
  struct Matrix {
    static constexpr bool kRowsOfADense = true, kColsOfBDense = true;
    const Geometry& g;
    Operands of;
    AGON_DEVICE_INLINE int64_t rows() const { return g.op.kernel.area() * g.in; }
    AGON_DEVICE_INLINE int64_t cols() const { return g.out; }
    AGON_DEVICE_INLINE int64_t depth() const { return g.op.batch * g.op.out_height * g.op.out_width; }
    AGON_DEVICE_INLINE Tap a_line(int64_t i) const { return g.tap(i); }
    AGON_DEVICE_INLINE MapPixel a_depth(int64_t k) const { return g.map_pixel(k); }
    AGON_DEVICE_INLINE float a(const Tap& t, const MapPixel& p) const { return g.patch(of.x, p, t); }
    AGON_DEVICE_INLINE int64_t b_line(int64_t j) const { return j; }
    AGON_DEVICE_INLINE int64_t b_depth(int64_t k) const { return k * g.op.out_channels; }
    AGON_DEVICE_INLINE float b(int64_t line, int64_t depth) const { return of.y[depth + line]; }
    AGON_DEVICE_INLINE void store(int64_t i, int64_t j, float value) const { of.w[i * g.op.out_channels + j] = value; }
  };
  AGON_DEVICE_INLINE Matrix at(int64_t z) const { return {g, g.operands(z)}; }
};

/// Computes x = y * w^T by polyphase decomposition, which avoids multiplying by inserted zeros. Each of the stride^2
/// phases of x meets every stride-th tap of the kernel. One GEMM computes one phase of one replica:
///   x [pixels of the phase, Cin] = y [pixels of the phase, taps Cout] w^T [taps Cout, Cin]
struct InputGrad {
  Geometry g;
  Divisor phases;  // stride * stride

  /// Describes a phase along one axis: pixels first, first + stride, ... and taps tap, tap + stride, ... Its i-th pixel
  /// and t-th tap meet at position i + shift - t of y.
  struct Axis {
    int32_t first, pixels, tap, taps, shift;
  };
  AGON_DEVICE_INLINE Axis axis(int64_t phase, int64_t size, int64_t kernel, int64_t border) const {
    const auto s = static_cast<int32_t>(g.op.stride), pad = static_cast<int32_t>(border);
    const auto p = static_cast<int32_t>(phase), k = static_cast<int32_t>(kernel), n = static_cast<int32_t>(size);
    Axis a;
    a.first = p;
    a.pixels = p < n ? (n - p + s - 1) / s : 0;
    a.tap = (p + pad) % s;
    a.taps = a.tap < k ? (k - a.tap + s - 1) / s : 0;
    a.shift = (p + pad - a.tap) / s;
    return a;
  }

  struct Pixel {
    int64_t sample;
    int32_t i, j;
  };
  struct Matrix {
    static constexpr bool kRowsOfADense = false, kColsOfBDense = false;
    const Geometry& g;
    Operands of;
    Axis down, across;

    AGON_DEVICE_INLINE int64_t rows() const { return g.op.batch * down.pixels * across.pixels; }
    AGON_DEVICE_INLINE int64_t cols() const { return g.in; }
    AGON_DEVICE_INLINE int64_t depth() const { return int64_t{down.taps} * across.taps * g.out; }
    AGON_DEVICE_INLINE Pixel a_line(int64_t index) const {
      const auto n = static_cast<uint32_t>(index), width = static_cast<uint32_t>(across.pixels);
      const uint32_t row = n / width, height = static_cast<uint32_t>(down.pixels);
      return {row / height, static_cast<int32_t>(row % height), static_cast<int32_t>(n % width)};
    }
    AGON_DEVICE_INLINE Tap a_depth(int64_t k) const {  // tap indices within the phase
      auto n = static_cast<uint32_t>(k);
      const uint32_t channel = g.out_channels.divmod(n), width = static_cast<uint32_t>(across.taps);
      return {static_cast<int32_t>(n / width), static_cast<int32_t>(n % width), static_cast<int32_t>(channel)};
    }
    AGON_DEVICE_INLINE float a(const Pixel& p, const Tap& t) const {
      const int32_t row = p.i + down.shift - t.row, col = p.j + across.shift - t.col;
      if (row < 0 || row >= g.op.out_height || col < 0 || col >= g.op.out_width) return 0.f;
      return of.y[((p.sample * g.op.out_height + row) * g.op.out_width + col) * g.op.out_channels + t.channel];
    }
    AGON_DEVICE_INLINE int64_t b_line(int64_t j) const { return j; }
    AGON_DEVICE_INLINE Tap b_depth(int64_t k) const { return a_depth(k); }
    AGON_DEVICE_INLINE float b(int64_t channel, const Tap& t) const {
      const int64_t row = down.tap + t.row * g.op.stride, col = across.tap + t.col * g.op.stride;
      return of.w[((row * g.op.kernel.width + col) * g.in + channel) * g.op.out_channels + t.channel];
    }
    AGON_DEVICE_INLINE void store(int64_t index, int64_t channel, float value) const {
      const Pixel p = a_line(index);
      const int64_t h = down.first + p.i * g.op.stride, w = across.first + p.j * g.op.stride;
      of.x[((p.sample * g.op.height + h) * g.op.width + w) * g.op.in_channels + channel] =
          ReplicaEpilogue(g.op.epilogue, of.r)(value, of.group * g.in + channel);
    }
  };
  AGON_DEVICE_INLINE Matrix at(int64_t z) const {
    const auto n = static_cast<uint32_t>(z);
    const uint32_t phase = phases.remainder(n);
    return {g, g.operands(phases.quotient(n)),
            axis(g.stride.quotient(phase), g.op.height, g.op.kernel.height, g.op.pad.height),
            axis(g.stride.remainder(phase), g.op.width, g.op.kernel.width, g.op.pad.width)};
  }
};

}  // namespace

void convolve_implicit_gemm(Context& context, const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  const int64_t pixels = op.batch * op.out_height * op.out_width, gemms = op.replicas * op.groups;
  const bool round = op.precision == Precision::kBf16;
  check_count(pixels * op.out_channels);
  check_count(op.batch * op.height * op.width * op.in_channels);
  const Geometry geometry(op);
  const int64_t in = geometry.in, out = geometry.out, taps = op.kernel.area() * in;
  switch (op.direction) {
    case Direction::kForward:
      return run_tiles(context, {gemms, pixels, out, taps}, round, Forward{geometry});
    case Direction::kWeightGrad:
      return run_tiles(context, {gemms, taps, out, pixels}, round, WeightGrad{geometry});
    case Direction::kInputGrad: {
      const int64_t s = op.stride, max_taps = ceil_div(op.kernel.height, s) * ceil_div(op.kernel.width, s);
      const GemmSize largest{gemms * s * s, op.batch * ceil_div(op.height, s) * ceil_div(op.width, s), in,
                             max_taps * out};
      return run_tiles(context, largest, round, InputGrad{geometry, Divisor(s * s)});
    }
  }
}

}  // namespace agon::cuda
