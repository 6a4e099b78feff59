#pragma once

// The shape of a convolution and the scratch slots that the GEMM and convolution kernels share.

#include <compare>

#include "kernels/ops.h"

namespace agon::cpu {

class PackedWeights;

/// Describes one replica's ungrouped convolution, or a chunk of it. The fields are those of ops::Convolution.
struct ConvShape {
  ops::Convolution::Direction direction;  ///< pass to compute
  int64_t batch;                          ///< B
  int64_t height;                         ///< H
  int64_t width;                          ///< W
  int64_t in_channels;                    ///< Cin
  int64_t out_height;                     ///< H'
  int64_t out_width;                      ///< W'
  int64_t out_channels;                   ///< Cout
  Size2d kernel;                          ///< Kh, Kw
  int64_t stride;                         ///< pixels, along both axes
  Size2d pad;                             ///< pixels on each side
  Precision precision;                    ///< rounding of the operands
  PackedWeights* packed = nullptr;        ///< if set, w is constant, and the kernels keep their copies of it there
  auto operator<=>(const ConvShape&) const = default;

  /// Returns the shape of an operation, ignoring its groups.
  static ConvShape of(const ops::Convolution& op) {
    return {op.direction, op.batch,        op.height, op.width,  op.in_channels, op.out_height,
            op.out_width, op.out_channels, op.kernel, op.stride, op.pad,         op.precision};
  }
  /// Returns the number of elements of x.
  int64_t x_count() const { return batch * height * width * in_channels; }
  /// Returns the number of elements of w.
  int64_t w_count() const { return kernel.area() * in_channels * out_channels; }
  /// Returns the number of elements of y.
  int64_t y_count() const { return batch * out_height * out_width * out_channels; }
};

/// Names the slots for scratch() that GEMMs and convolutions use, several at a time.
enum MatrixScratch {
  kScratchA,
  kScratchB,
  kScratchC,
  kScratchD,
  kScratchE,
  kScratchF,
  kScratchG,
  kScratchPad,
  kScratchFlipped,
  kGroupX,
  kGroupW,
  kGroupY
};

}  // namespace agon::cpu
