#pragma once

// The element-wise work that is fused into the end of a GEMM or convolution.

#include <functional>

#include "kernels/common/composite.h"
#include "kernels/common/formulas.h"
#include "kernels/cuda/elements.cuh"

namespace agon::cuda {

/// Returns f(x) for an activation f.
template <int kWidth>
AGON_DEVICE_INLINE Pack<kWidth> activate(Activation activation, float slope, Pack<kWidth> x) {
  formulas::with_activation(activation, slope, [&](const auto& f) {
    for (int lane = 0; lane < kWidth; ++lane) x[lane] = f(x[lane]);
  });
  return x;
}

/// Returns dy times the derivative of an activation, given its output y (for kHardswish, its input).
template <int kWidth>
AGON_DEVICE_INLINE Pack<kWidth> backpropagate(Activation activation, float slope, Pack<kWidth> dy,
                                              const Pack<kWidth>& y) {
  formulas::with_activation(activation, slope, [&](const auto& f) {
    for (int lane = 0; lane < kWidth; ++lane) dy[lane] *= f.derivative(y[lane]);
  });
  return dy;
}

/// Writes the sums of a GEMM or convolution, after its epilogue.
struct GemmOutput {
  StridedPtr<float> c;  ///< [R, rows, cols]
  bool accumulate;      ///< adds the previous c first
  Epilogue epilogue;    ///< with a bias [R, cols]

  /// Returns true if all arrays allow 16-byte accesses, given that rows consist of runs of `run` floats.
  bool packs(int64_t run) const {
    return is_packed(c, run) && is_packed(epilogue.residual, run) && is_packed(epilogue.preactivation, run) &&
           is_packed(epilogue.factor.at, run);
  }

  /// Applies the epilogue to a thread's sums [kRows, kWidth] and writes them to replica r of c. The sums start at
  /// column `col`. Row i goes to offset[i] in c, and only its first count[i] values are valid. `packed` enables 16-byte
  /// accesses.
  template <int kWidth, int kRows>
  __device__ void store(int64_t r, int64_t col, const int64_t (&offset)[kRows], const int (&count)[kRows], bool packed,
                        Pack<kWidth> (&sum)[kRows]) const {
    using P = Pack<kWidth>;
    // Combines the sums with the same elements of another array. All rows are loaded first, so that the loads overlap.
    const auto combine = [&](const float* from, auto operation) {
      P loaded[kRows];
      for (int i = 0; i < kRows; ++i) loaded[i] = P::load(from + offset[i], count[i], packed);
#pragma unroll
      for (int i = 0; i < kRows; ++i) sum[i] = operation(sum[i], loaded[i]);
    };
    if (accumulate) combine(c.at(r), std::plus());
    if (epilogue.bias) {
      const float* const from = epilogue.bias.at(r) + col;
      const P bias = count[0] >= kWidth ? P::load_unaligned(from) : P::load(from, count[0], false);
      for (int i = 0; i < kRows; ++i) sum[i] = sum[i] + bias;
    }
    if (epilogue.residual) combine(epilogue.residual.at(r), std::plus());
    if (epilogue.preactivation)
      for (int i = 0; i < kRows; ++i) sum[i].store(epilogue.preactivation.at(r) + offset[i], count[i], packed);
#pragma unroll
    for (int i = 0; i < kRows; ++i) sum[i] = activate(epilogue.activation, epilogue.slope, sum[i]);
    if (const ActivationGrad& factor = epilogue.factor)
      combine(factor.at.at(r),
              [&](const P& dy, const P& y) { return backpropagate(factor.activation, factor.slope, dy, y); });
    for (int i = 0; i < kRows; ++i) sum[i].store(c.at(r) + offset[i], count[i], packed);
  }
};

/// Applies an epilogue in place, to kWidth columns per thread.
template <int kWidth>
struct ApplyEpilogue {
  GemmOutput output;
  Divisor cols;

  explicit ApplyEpilogue(const ops::BiasActivation& op) : output{op.y, false, op.epilogue}, cols(op.cols) {}
  __device__ void operator()(int64_t r, uint32_t pack) const {
    const uint32_t i = pack * kWidth;
    Pack<kWidth> values[] = {Pack<kWidth>::load(output.c.at(r) + i)};
    output.store(r, cols.remainder(i), {int64_t{i}}, {kWidth}, /*packed=*/true, values);
  }
};

/// Returns true if a thread of ApplyEpilogue can take four floats: they are aligned and, with a bias, in the same row.
inline bool has_packs(const ops::BiasActivation& op) {
  return GemmOutput{op.y, false, op.epilogue}.packs(op.epilogue.bias ? op.cols : op.rows * op.cols);
}

/// Returns the GemmOutput of a convolution.
inline GemmOutput output_of(const ops::Convolution& op) {
  const ops::BiasActivation result = epilogue_of(op);
  return {result.y, false, result.epilogue};
}

}  // namespace agon::cuda
