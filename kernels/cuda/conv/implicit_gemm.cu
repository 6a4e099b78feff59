// Convolution as an implicit GEMM, which reads its patches directly from the images.
#include "kernels/cuda/conv/implicit_gemm.h"

#include "kernels/cuda/tile_gemm.cuh"

namespace agon::cuda {
namespace {

/// Holds the position of a convolution window in a batch of images, or of an element relative to its window. Adding the
/// two gives the element's position in the batch. Negative values wrap around, so one unsigned comparison detects the
/// padding on both sides.
struct Position {
  uint32_t row, col, offset;
};

/// Describes one group of channels of images [B, height, width, channels], with zero padding around each image.
struct Images {
  const float* data;
  uint32_t height, width, channels;

  AGON_DEVICE_INLINE Position position(uint32_t sample, uint32_t row, uint32_t col, uint32_t channel) const {
    return {row, col, ((sample * height + row) * width + col) * channels + channel};
  }
  AGON_DEVICE_INLINE bool inside(const Position& p, const Position& q) const {
    return p.row + q.row < height && p.col + q.col < width;
  }
  AGON_DEVICE_INLINE const float* at(const Position& p, const Position& q) const {
    return data + (p.offset + q.offset);
  }
};

/// Holds the shape and the index arithmetic that all directions share.
struct Geometry {
  ops::Convolution op;
  Divisor groups, in, out, kernel_width, stride, out_height, out_width;  // in and out are channels per group

  explicit Geometry(const ops::Convolution& op)
      : op(op),
        groups(op.groups),
        in(op.in_channels / op.groups),
        out(op.out_channels / op.groups),
        kernel_width(op.kernel.width),
        stride(op.stride),
        out_height(op.out_height),
        out_width(op.out_width) {}

  /// Returns B H' W'.
  AGON_DEVICE_INLINE uint32_t pixels() const { return narrow(op.batch * op.out_height * op.out_width); }
  /// Returns the elements of a window in one group, Kh Kw Cin.
  AGON_DEVICE_INLINE uint32_t taps() const { return narrow(op.kernel.area()) * in.value(); }
  AGON_DEVICE_INLINE Images x(uint32_t r, uint32_t group) const {
    return {op.x.at(r) + group * in.value(), narrow(op.height), narrow(op.width), narrow(op.in_channels)};
  }
};

/// Describes the operand patches [B H' W', Kh Kw Cin] of x, or its transpose.
template <bool kTransposed>
struct Patches : Images {
  static constexpr bool kDenseLines = kTransposed;
  const Geometry& g;

  /// Returns the top left corner in x of the window of `pixel`, a flat index in [B, H', W'].
  AGON_DEVICE_INLINE Position window(uint32_t pixel) const {
    const auto [batch_row, col] = g.out_width.divmod(pixel);
    const auto [sample, row] = g.out_height.divmod(batch_row);
    const uint32_t step = g.stride.value();
    return position(sample, row * step - narrow(g.op.pad.height), col * step - narrow(g.op.pad.width), 0);
  }
  /// Returns the position within a window of `element`, a flat index in [Kh, Kw, Cin].
  AGON_DEVICE_INLINE Position tap(uint32_t element) const {
    const auto [kernel_pixel, channel] = g.in.divmod(element);
    const auto [row, col] = g.kernel_width.divmod(kernel_pixel);
    return position(0, row, col, channel);
  }
  AGON_DEVICE_INLINE Position line(uint32_t i) const { return kTransposed ? tap(i) : window(i); }
  AGON_DEVICE_INLINE Position depth(uint32_t k) const { return kTransposed ? window(k) : tap(k); }
};

/// Multiplies the patches of x by a matrix, with one GEMM per group of each replica:
///   forward          y [B H' W', Cout] = patches w [Kh Kw Cin, Cout]
///   weight gradient  w [Kh Kw Cin, Cout] = patches^T y [B H' W', Cout]
template <bool kWeightGrad>
struct PatchGemm {
  Geometry g;

  struct Matrix {
    uint32_t rows, cols, depth;
    Patches<kWeightGrad> a;
    MatrixOperand<true> b;
    int64_t replica, first_col;
    AGON_DEVICE_INLINE int64_t c_row(uint32_t i) const { return i * b.leading; }
  };
  /// Returns the operands of GEMM number z, a flat index in [R, groups].
  AGON_DEVICE_INLINE Matrix at(int64_t z) const {
    const auto [r, group] = g.groups.divmod(narrow(z));
    const uint32_t first_col = group * g.out.value();
    return {/*rows=*/kWeightGrad ? g.taps() : g.pixels(),
            /*cols=*/g.out.value(),
            /*depth=*/kWeightGrad ? g.pixels() : g.taps(),
            /*a=*/{g.x(r, group), g},
            /*b=*/{(kWeightGrad ? g.op.y.at(r) : g.op.w.at(r)) + first_col, g.op.out_channels},
            /*replica=*/r,
            /*first_col=*/first_col};
  }
};

/// Describes one phase of x along one axis. A phase is the set of pixels first, first + stride, ..., which all use the
/// same filter taps: tap, tap + stride, ... Through its t-th tap, its i-th pixel reads pixel i + shift - t of y.
struct Axis {
  uint32_t first, pixels, tap, taps, shift;

  AGON_DEVICE_INLINE Axis(const Divisor& stride, uint32_t phase, int64_t size, int64_t kernel, int64_t pad)
      : first(phase),
        pixels(stride.quotient(narrow(size) + stride.value() - 1 - phase)),
        tap(stride.remainder(phase + narrow(pad))),
        taps(stride.quotient(narrow(kernel) + stride.value() - 1 - tap)),
        shift(stride.quotient(phase + narrow(pad))) {}
};

/// Holds the index arithmetic of one two-dimensional phase: a vertical one (`down`) and a horizontal one (`across`).
struct Phase {
  const Geometry& g;
  Axis down, across;

  struct Index {
    uint32_t outer, row, col;
  };
  /// Splits a row of the GEMM into its sample and its pixel within the phase.
  AGON_DEVICE_INLINE Index pixel(uint32_t i) const {
    const uint32_t row = i / across.pixels;
    return {row / down.pixels, row % down.pixels, i % across.pixels};
  }
  /// Splits a position in the reduction into its channel of y and its tap within the phase.
  AGON_DEVICE_INLINE Index tap(uint32_t k) const {
    const auto [flat_tap, channel] = g.out.divmod(k);
    return {channel, flat_tap / across.taps, flat_tap % across.taps};
  }
};

/// Describes the operand [pixels of the phase, taps Cout] of y.
struct PhasePatches : Images {
  static constexpr bool kDenseLines = false;
  Phase phase;

  AGON_DEVICE_INLINE Position line(uint32_t i) const {
    const auto [sample, row, col] = phase.pixel(i);
    return position(sample, row + phase.down.shift, col + phase.across.shift, 0);
  }
  AGON_DEVICE_INLINE Position depth(uint32_t k) const {
    const auto [channel, row, col] = phase.tap(k);
    return position(0, 0 - row, 0 - col, channel);
  }
};

/// Describes the operand w^T [taps Cout, Cin] of a phase.
struct PhaseWeights : MatrixOperand<false> {
  Phase phase;

  AGON_DEVICE_INLINE int64_t depth(uint32_t k) const {
    const Geometry& g = phase.g;
    const auto [channel, i, j] = phase.tap(k);
    const uint32_t row = phase.down.tap + i * g.stride.value(), col = phase.across.tap + j * g.stride.value();
    return (row * g.kernel_width.value() + col) * g.in.value() * leading + channel;
  }
};

/// Computes x = y * w^T by polyphase decomposition, which avoids multiplying by inserted zeros. Each of the stride^2
/// phases of x meets every stride-th tap of the kernel. One GEMM computes one phase of one group of one replica:
///   x [pixels of the phase, Cin] = y [pixels of the phase, taps Cout] w^T [taps Cout, Cin]
struct InputGrad {
  Geometry g;

  struct Matrix {
    uint32_t rows, cols, depth;
    PhasePatches a;
    PhaseWeights b;
    int64_t replica, first_col;
    AGON_DEVICE_INLINE int64_t c_row(uint32_t i) const {
      const Phase& phase = a.phase;
      const auto [sample, row, col] = phase.pixel(i);
      const uint32_t step = phase.g.stride.value();
      return phase.g.x(0, 0).position(sample, phase.down.first + row * step, phase.across.first + col * step, 0).offset;
    }
  };
  /// Returns the operands of GEMM number z, a flat index in [R, groups, vertical phases, horizontal phases].
  AGON_DEVICE_INLINE Matrix at(int64_t z) const {
    const ops::Convolution& op = g.op;
    const auto [flat_phase_row, col] = g.stride.divmod(narrow(z));
    const auto [flat_group, row] = g.stride.divmod(flat_phase_row);
    const auto [r, group] = g.groups.divmod(flat_group);
    const Phase phase{g, Axis(g.stride, row, op.height, op.kernel.height, op.pad.height),
                      Axis(g.stride, col, op.width, op.kernel.width, op.pad.width)};
    const uint32_t channel = group * g.out.value();
    return {/*rows=*/narrow(op.batch) * phase.down.pixels * phase.across.pixels,
            /*cols=*/g.in.value(),
            /*depth=*/phase.down.taps * phase.across.taps * g.out.value(),
            /*a=*/{{op.y.at(r) + channel, narrow(op.out_height), narrow(op.out_width), narrow(op.out_channels)}, phase},
            /*b=*/{{op.w.at(r) + channel, op.out_channels}, phase},
            /*replica=*/r,
            /*first_col=*/group * g.in.value()};
  }
};

}  // namespace

void convolve_implicit_gemm(Context& context, const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  const int64_t pixels = op.batch * op.out_height * op.out_width, gemms = op.replicas * op.groups;
  check_count(pixels * op.out_channels);
  check_count(op.batch * op.height * op.width * op.in_channels);
  const Geometry geometry(op);
  const int64_t in = geometry.in.value(), out = geometry.out.value(), taps = op.kernel.area() * in;
  const bool x_packed = is_packed(op.x, in), w_packed = is_packed(op.w, out), y_packed = is_packed(op.y, out);
  const GemmOutput output = output_of(op);
  // Each case passes the number of GEMMs, their sizes m, n and k, and which operands allow 16-byte accesses.
  switch (op.direction) {
    case Direction::kForward:
      return run_tiles(context, {gemms, pixels, out, taps, {x_packed, w_packed, output.packs(out)}, output},
                       PatchGemm<false>{geometry});
    case Direction::kWeightGrad:
      return run_tiles(context, {gemms, taps, out, pixels, {x_packed, y_packed, w_packed}, output},
                       PatchGemm<true>{geometry});
    case Direction::kInputGrad: {
      // There is one GEMM for each of the stride^2 phases. These are the sizes of the largest.
      const int64_t s = op.stride, rows = op.batch * ceil_div(op.height, s) * ceil_div(op.width, s);
      const int64_t depth = ceil_div(op.kernel.height, s) * ceil_div(op.kernel.width, s) * out;
      return run_tiles(context, {gemms * s * s, rows, in, depth, {y_packed, w_packed, output.packs(in)}, output},
                       InputGrad{geometry});
    }
  }
}

}  // namespace agon::cuda
