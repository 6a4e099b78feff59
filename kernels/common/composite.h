#pragma once

// Parts of fused operations, shared by all devices.

#include "kernels/ops.h"

namespace agon {

/// Returns a convolution's epilogue as an operation of its own, on the array that the convolution writes.
inline ops::BiasActivation epilogue_of(const ops::Convolution& op) {
  using Direction = ops::Convolution::Direction;
  if (op.direction == Direction::kWeightGrad) return {.y = op.w};
  if (op.direction == Direction::kInputGrad)
    return {op.replicas, op.batch * op.height * op.width, op.in_channels, op.x, op.epilogue, op.intra_op};
  return {op.replicas, op.batch * op.out_height * op.out_width, op.out_channels, op.y, op.epilogue, op.intra_op};
}

/// Returns the GEMM of one half of a power iteration. It writes w u, or w^T v if `transposed`, to op.workspace.
inline ops::Gemm power_iteration_product(const ops::SpectralNorm& op, bool transposed) {
  return {.replicas = op.replicas,
          .m = transposed ? op.cols : op.rows,
          .n = 1,
          .k = transposed ? op.rows : op.cols,
          .transpose_a = transposed,
          .a = op.w,
          .b = transposed ? op.v : op.u,
          .c = op.workspace,
          .intra_op = op.intra_op};
}

/// Locates the arrays in ops::SqueezeExcitation::saved.
struct ExcitationArrays {
  explicit ExcitationArrays(const ops::SqueezeExcitation& op) {
    const auto at = [&](int64_t columns) {
      return StridedPtr<float>{op.saved.data + op.batch * columns, op.saved.stride};
    };
    logits = at(0);
    pooled = at(op.channels);
    hidden = at(2 * op.channels);
    dhidden = at(2 * op.channels + op.hidden);
  }

  StridedPtr<float> logits;  ///< [R, B, C] the arguments of the hard sigmoid
  /// [R, B, C] the means of x. The backward pass reuses it for the gradient of the logits, and then for that of the
  /// means.
  StridedPtr<float> pooled;
  StridedPtr<float> hidden;   ///< [R, B, hidden] after the ReLU
  StridedPtr<float> dhidden;  ///< [R, B, hidden] the gradient before the ReLU
};

}  // namespace agon
