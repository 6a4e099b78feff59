#pragma once

// Long sums without FP64, which most GPUs run at 1/32 or 1/64 of the rate of FP32.

#include <cmath>

#include "kernels/ops.h"

namespace agon::cuda {

/// Adds floats by Kahan summation (Kahan 1965): the rounding error of each addition is added to the next term, so the
/// total error hardly grows with the number of terms.
class CompensatedSum {
 public:
  AGON_DEVICE_INLINE void operator+=(float term) {
    const float corrected = term + error_, sum = sum_ + corrected;
    error_ = std::isinf(sum) ? 0.f : corrected - (sum - sum_);
    sum_ = sum;
  }
  /// Returns the sum.
  AGON_DEVICE_INLINE float value() const { return sum_; }

 private:
  float sum_ = 0.f, error_ = 0.f;
};

}  // namespace agon::cuda
