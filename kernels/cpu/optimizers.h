#pragma once

#include "kernels/common/formulas.h"
#include "kernels/ops.h"

namespace agon::cpu {

constexpr int64_t kLine = 64 / sizeof(float);  // floats in a line of the cache

/// An optimizer at one of its replicas.
class Stepper {
 public:
  Stepper(const ops::Optimizer& optimizer, int64_t replica);

  /// Changes weights begin .. begin + count - 1 with their gradients g.
  void step(int64_t begin, int64_t count, const float* g) const;

 private:
  friend class GradualStep;

  void change(int64_t begin, int64_t count, const float* g) const;
  void fetch(int64_t begin, int64_t count) const;

  const ops::Optimizer& optimizer_;
  int64_t replica_;
  formulas::OptimizerStep formula_;
  float *w_, *m_, *v_;
};

/// Stepper::step() in small parts, for the inner loop of a product: a step waits for memory, roots and quotients, and a
/// product for none of these.
class GradualStep {
 public:
  /// Only Adam's steps without noise can be divided.
  static bool takes(const Stepper& stepper) {
    return stepper.optimizer_.kind == ops::Optimizer::Kind::kAdam && stepper.optimizer_.noise == 0.f;
  }
  /// Begins the step. After `calls` calls of advance() nearly all weights have changed; finish() must follow.
  GradualStep(const Stepper& stepper, int64_t begin, int64_t count, const float* g, int64_t calls);

  [[gnu::always_inline]] void advance() {
    constexpr int64_t kAhead = 16 * kLine;
    for (due_ += rate_; due_ >= kOne && done_ + kLine <= count_; due_ -= kOne, done_ += kLine) {
      float* __restrict w = w_ + done_, * __restrict m = m_ + done_, * __restrict v = v_ + done_;
      const float* __restrict g = g_ + done_;
      __builtin_prefetch(w + kAhead), __builtin_prefetch(m + kAhead), __builtin_prefetch(v + kAhead);
      const formulas::OptimizerStep formula = stepper_->formula_;
#pragma omp simd
      for (int i = 0; i < kLine; ++i) formula.change<ops::Optimizer::Kind::kAdam>(w[i], g[i], m[i], v[i]);
    }
  }
  /// Changes the weights that are left.
  void finish() const { stepper_->step(begin_ + done_, count_ - done_, g_ + done_); }

 private:
  static constexpr int64_t kOne = 256;

  const Stepper* stepper_;
  const float* g_;
  float *w_, *m_, *v_;  // from weight begin_ on
  int64_t begin_, count_, done_;
  int64_t rate_, due_ = 0;  // lines of the cache that each call adds, and that are due, in units of 1 / kOne
};

}  // namespace agon::cpu
