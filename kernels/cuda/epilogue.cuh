#pragma once

// The element-wise work that is fused into the end of a GEMM or convolution.

#include "kernels/common/composite.h"
#include "kernels/common/formulas.h"
#include "kernels/cuda/elements.cuh"

namespace agon::cuda {

/// Returns the derivative of an activation, given its output y (for kHardswish, its input).
AGON_DEVICE_INLINE float activation_derivative(Activation activation, float slope, float y) {
  switch (activation) {
    case Activation::kNone:
      break;
    case Activation::kRelu:
      return formulas::Relu{}.derivative(y);
    case Activation::kLeakyRelu:
      return formulas::LeakyRelu{slope}.derivative(y);
    case Activation::kTanh:
      return formulas::Tanh{}.derivative(y);
    case Activation::kSigmoid:
      return formulas::Sigmoid{}.derivative(y);
    case Activation::kElu:
      return formulas::Elu{slope}.derivative(y);
    case Activation::kHardswish:
      return formulas::Hardswish{}.derivative(y);
  }
  return 1.f;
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
      for (int i = 0; i < kRows; ++i)
        for (int j = 0; j < kWidth; ++j) sum[i][j] = operation(sum[i][j], loaded[i][j]);
    };
    if (accumulate) combine(c.at(r), [](float value, float old) { return old + value; });
    if (epilogue.bias) {
      const P bias = P::load(epilogue.bias.at(r) + col, count[0], false);
      for (int i = 0; i < kRows; ++i)
        for (int j = 0; j < kWidth; ++j) sum[i][j] += bias[j];
    }
    if (epilogue.residual)
      combine(epilogue.residual.at(r), [](float value, float residual) { return value + residual; });
    if (epilogue.preactivation)
      for (int i = 0; i < kRows; ++i) sum[i].store(epilogue.preactivation.at(r) + offset[i], count[i], packed);
#pragma unroll
    for (int i = 0; i < kRows; ++i)
#pragma unroll
      for (int j = 0; j < kWidth; ++j) sum[i][j] = formulas::activate(epilogue.activation, epilogue.slope, sum[i][j]);
    if (const ActivationGrad& factor = epilogue.factor)
      combine(factor.at.at(r), [&](float value, float at) {
        return value * activation_derivative(factor.activation, factor.slope, at);
      });
    for (int i = 0; i < kRows; ++i) sum[i].store(c.at(r) + offset[i], count[i], packed);
  }
};

/// Returns the GemmOutput of a convolution.
inline GemmOutput output_of(const ops::Convolution& op) {
  const ops::BiasActivation result = epilogue_of(op);
  return {result.y, false, result.epilogue};
}

}  // namespace agon::cuda
