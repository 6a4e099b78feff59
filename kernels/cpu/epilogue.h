#pragma once

// The bias and activation that GEMM and convolution kernels apply to their output.

#include "kernels/cpu/gemm/tiles.h"
#include "kernels/ops.h"

namespace agon::cpu {

/// Applies one replica's epilogue, y <- f(y + bias), to output that was just written.
class ReplicaEpilogue {
 public:
  ReplicaEpilogue() = default;
  ReplicaEpilogue(const Epilogue& epilogue, int64_t replica)
      : bias_(epilogue.bias ? epilogue.bias.at(replica) : nullptr),
        activation_(epilogue.activation),
        slope_(epilogue.slope) {}
  /// Returns true unless the epilogue is the identity.
  explicit operator bool() const { return bias_ || activation_ != Activation::kNone; }

  /// Processes columns first .. first + count - 1 of one row; y points to column `first`.
  void row(float* y, int64_t first, int64_t count) const;
  /// Processes a contiguous matrix y [rows, cols].
  void rows(float* y, int64_t rows, int64_t cols) const;

#if AGON_TILES
  /// Adds the bias to a tile in registers, whose columns start at `first`, and applies ReLU or leaky ReLU. Other
  /// activations are left to remainder(). `last` masks the last vector of each row.
  template <int M, int N>
  [[gnu::always_inline]] void tile(Vector (&y)[M][N], int64_t first, Lanes last) const {
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
      if (!bias_) break;
      const Vector bias = load(j + 1 < N ? lanes(kVector) : last, bias_ + first + j * kVector);
      AGON_UNROLL for (unsigned i = 0; i < M; ++i) y[i][j] = plus(y[i][j], bias);
    }
    if (activation_ == Activation::kRelu) {
      AGON_UNROLL for (unsigned i = 0; i < M * N; ++i) y[i / N][i % N] = relu(y[i / N][i % N]);
    } else if (activation_ == Activation::kLeakyRelu) {
      AGON_UNROLL for (unsigned i = 0; i < M * N; ++i) y[i / N][i % N] = leaky_relu(y[i / N][i % N], splat(slope_));
    }
  }
  /// Returns the part of the epilogue that tile() does not apply.
  ReplicaEpilogue remainder() const {
    if (activation_ == Activation::kRelu || activation_ == Activation::kLeakyRelu) return {};
    return {{.activation = activation_, .slope = slope_}, 0};
  }
#endif

 private:
  const float* bias_ = nullptr;
  Activation activation_ = Activation::kNone;
  float slope_ = 0;
};

}  // namespace agon::cpu
