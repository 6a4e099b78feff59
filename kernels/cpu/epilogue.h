#pragma once

// The bias and activation that GEMM and convolution kernels apply to their output.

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

 private:
  const float* bias_ = nullptr;
  Activation activation_ = Activation::kNone;
  float slope_ = 0;
};

}  // namespace agon::cpu
