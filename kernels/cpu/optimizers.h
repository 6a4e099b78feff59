#pragma once

// Optimizer steps on ranges of weights, for ops::Step and the fused ops::DenseStep.

#include "kernels/common/formulas.h"
#include "kernels/ops.h"

namespace agon::cpu {

constexpr int64_t kLine = 64 / sizeof(float);  ///< floats per cache line

/// Applies an optimizer step to the weights of one replica.
class Stepper {
 public:
  Stepper(const ops::Optimizer& optimizer, int64_t replica);

  /// Updates weights begin .. begin + count - 1 with the gradients g [count].
  void step(int64_t begin, int64_t count, const float* g) const;

 private:
  friend class InterleavedStep;

  void update(int64_t begin, int64_t count, const float* g) const;
  void prefetch(int64_t begin, int64_t count) const;

  const ops::Optimizer& optimizer_;
  formulas::OptimizerStep formula_;
  float *w_, *m_, *v_;
};

/// Performs Stepper::step() in small increments from a GEMM's inner loop. The step is bound by memory, square roots and
/// divisions, and the GEMM by FMAs, so the two overlap.
class InterleavedStep {
 public:
  /// Returns true if the step can be interleaved, which is the case only for Adam.
  static bool supports(const Stepper& stepper) { return stepper.optimizer_.kind == ops::Optimizer::Kind::kAdam; }
  /// Starts the step and paces it to be nearly done after `calls` calls of advance(). finish() must follow.
  InterleavedStep(const Stepper& stepper, int64_t begin, int64_t count, const float* g, int64_t calls);

  /// Performs one call's share of the step. Each call earns `rate_` cache lines of weights, which may be a fraction,
  /// and updates the whole lines that have been earned.
  [[gnu::always_inline]] void advance() {
    constexpr int64_t kAhead = 16 * kLine;
    for (due_ += rate_; due_ >= kOne && done_ + kLine <= count_; due_ -= kOne, done_ += kLine) {
      float* __restrict w = w_ + done_, * __restrict m = m_ + done_, * __restrict v = v_ + done_;
      const float* __restrict g = g_ + done_;
      __builtin_prefetch(w + kAhead);
      __builtin_prefetch(m + kAhead);
      __builtin_prefetch(v + kAhead);
      const formulas::OptimizerStep formula = stepper_->formula_;
#pragma omp simd
      for (int i = 0; i < kLine; ++i) formula.update<ops::Optimizer::Kind::kAdam>(w[i], g[i], m[i], v[i]);
    }
  }
  /// Updates the remaining weights.
  void finish() const { stepper_->step(begin_ + done_, count_ - done_, g_ + done_); }

 private:
  static constexpr int64_t kOne = 256;

  const Stepper* stepper_;
  const float* g_;      // gradients, from weight begin_ on
  float *w_, *m_, *v_;  // from weight begin_ on
  int64_t begin_, count_, done_;
  int64_t rate_, due_ = 0;  // cache lines per call, and lines due; fixed point with unit kOne
};

}  // namespace agon::cpu
