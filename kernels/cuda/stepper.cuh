#pragma once

// The optimizer's update of weights, for the kernels that end with it.

#include <cmath>

#include "kernels/common/formulas.h"
#include "kernels/cuda/elements.cuh"

namespace agon::cuda {

/// Applies an optimizer step to the weights of one replica.
struct Stepper {
  ops::Optimizer::Kind kind;
  formulas::OptimizerStep formula;
  float *w, *m, *v;  // m or v may be null

  /// Updates up to kWidth weights in each of kRows rows, given their gradients. Row i has count[i] of them, from index
  /// first + i * pitch on. Issues all loads before the first store, since the compiler must assume that they alias.
  template <int kWidth, int kRows>
  __device__ void step(int64_t first, int64_t pitch, const int (&count)[kRows], bool packed,
                       const Pack<kWidth> (&g)[kRows]) const {
    using P = Pack<kWidth>;
    P weights[kRows], first_moments[kRows] = {}, second_moments[kRows] = {};
#pragma unroll
    for (int i = 0; i < kRows; ++i) {
      weights[i] = P::load(w + first + i * pitch, count[i], packed);
      if (m) first_moments[i] = P::load(m + first + i * pitch, count[i], packed);
      if (v) second_moments[i] = P::load(v + first + i * pitch, count[i], packed);
    }
#pragma unroll
    for (int i = 0; i < kRows; ++i) {
      if (count[i] <= 0) break;
      formulas::with_kind(kind, [&]<ops::Optimizer::Kind kKind>() {
        for (int j = 0; j < kWidth; ++j)
          formula.update<kKind>(weights[i][j], g[i][j], first_moments[i][j], second_moments[i][j]);
      });
      weights[i].store(w + first + i * pitch, count[i], packed);
      if (m) first_moments[i].store(m + first + i * pitch, count[i], packed);
      if (v) second_moments[i].store(v + first + i * pitch, count[i], packed);
    }
  }
  /// Updates kWidth aligned weights from index `first` on.
  template <int kWidth>
  __device__ void step(int64_t first, const Pack<kWidth>& g) const {
    const Pack<kWidth> rows[] = {g};
    step(first, 0, {kWidth}, true, rows);
  }
};

/// Holds an optimizer and the logarithms of its betas. With them, Adam's bias correction 1 - beta^t is
/// -expm1(t log beta), which has no cancellation and therefore needs neither FP64 nor pow.
struct Update {
  ops::Optimizer o;
  float log_beta1, log_beta2;

  explicit Update(const ops::Optimizer& o) : o(o), log_beta1(std::log(o.beta1)), log_beta2(std::log(o.beta2)) {}

  /// Returns the Stepper of replica r, with Adam's bias corrections for that replica's step count.
  AGON_DEVICE_INLINE Stepper at(int64_t r) const {
    float rate = *o.learning_rate.at(r), correction = 1.f;
    if (o.kind == ops::Optimizer::Kind::kAdam) {
      const auto t = static_cast<float>(*o.steps.at(r));
      rate /= -formulas::expm1(t * log_beta1);
      correction /= std::sqrt(-formulas::expm1(t * log_beta2));
    }
    return {o.kind, {o, rate, correction}, o.w.at(r), o.m ? o.m.at(r) : nullptr, o.v ? o.v.at(r) : nullptr};
  }
};

}  // namespace agon::cuda
