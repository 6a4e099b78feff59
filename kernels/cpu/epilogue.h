#pragma once

// The element-wise work that GEMM and convolution kernels apply to their output.

#include <span>

#include "kernels/cpu/gemm/tiles.h"
#include "kernels/ops.h"

namespace agon::cpu {

/// Applies one replica's epilogue to output that was just written.
class ReplicaEpilogue {
 public:
  ReplicaEpilogue() = default;
  /// Selects one replica's part of `epilogue`. All pointers that are later passed to the methods must point into that
  /// replica's block of `output`, because their offsets also locate the residual and the other arrays.
  ReplicaEpilogue(const Epilogue& epilogue, const StridedPtr<float>& output, int64_t replica)
      : e_(epilogue), output_(output.at(replica)) {
    for (auto* array : {&e_.bias, &e_.residual, &e_.factor.at})
      if (*array) array->data = array->at(replica);
    if (e_.preactivation) e_.preactivation.data = e_.preactivation.at(replica);
  }
  /// Returns true unless the epilogue is the identity.
  explicit operator bool() const { return static_cast<bool>(e_); }

  /// Applies the epilogue to columns first .. first + count - 1 of some rows. Each pointer in `rows` points to column
  /// `first`.
  void rows(std::span<float* const> rows, int64_t first, int64_t count) const;
  /// Works like rows(), for a single row.
  void row(float* y, int64_t first, int64_t count) const { rows({&y, 1}, first, count); }
  /// Processes a contiguous matrix y [rows, cols].
  void matrix(float* y, int64_t rows, int64_t cols) const;

#if AGON_TILES
  /// Applies the first part of the epilogue to a tile in registers, whose columns start at `first`: the bias, and then
  /// ReLU or leaky ReLU unless there is a residual or a preactivation output. remainder() returns the other part.
  /// `last` masks the last vector of each row.
  template <int M, int N>
  [[gnu::always_inline]] void tile(Vector (&y)[M][N], int64_t first, Lanes last) const {
    AGON_UNROLL for (unsigned j = 0; j < N; ++j) {
      if (!e_.bias) break;
      const Vector bias = load(j + 1 < N ? lanes(kVector) : last, e_.bias.data + first + j * kVector);
      AGON_UNROLL for (unsigned i = 0; i < M; ++i) y[i][j] = plus(y[i][j], bias);
    }
    if (!activates_tiles()) return;
    if (e_.activation == Activation::kRelu) {
      AGON_UNROLL for (unsigned i = 0; i < M * N; ++i) y[i / N][i % N] = relu(y[i / N][i % N]);
    } else {
      AGON_UNROLL for (unsigned i = 0; i < M * N; ++i) y[i / N][i % N] = leaky_relu(y[i / N][i % N], splat(e_.slope));
    }
  }
  /// Prefetches the extra array that rows() will access for these rows, so that it arrives while the rows are computed.
  [[gnu::always_inline]] void prefetch(std::span<float* const> rows, int64_t count) const {
    const float* const array = e_.factor          ? e_.factor.at.data
                               : e_.preactivation ? e_.preactivation.data
                                                  : e_.residual.data;
    for (const float* const y : rows)
      for (int64_t i = 0; array && i < count; i += 16) __builtin_prefetch(array + (y - output_) + i);
  }
  /// Returns the part of the epilogue that tile() does not apply.
  ReplicaEpilogue remainder() const {
    ReplicaEpilogue rest = *this;
    rest.e_.bias = {};
    if (activates_tiles()) rest.e_.activation = Activation::kNone;
    return rest;
  }
#endif

 private:
  bool activates_tiles() const {
    return (e_.activation == Activation::kRelu || e_.activation == Activation::kLeakyRelu) && !e_.residual &&
           !e_.preactivation;
  }

  Epilogue e_;  // of the replica
  const float* output_ = nullptr;
};

}  // namespace agon::cpu
