#pragma once

// Long sums without FP64, which most GPUs run at 1/32 or 1/64 of the rate of FP32.

#include <cmath>

#include "kernels/ops.h"

namespace agon::cuda {

/// Adds floats as if in twice the precision, by also summing the rounding errors (Sum2 of Ogita, Rump & Oishi 2005).
class CompensatedSum {
 public:
  AGON_DEVICE_INLINE void operator+=(float term) {
    const float sum = sum_ + term, added = sum - sum_;
    error_ += (sum_ - (sum - added)) + (term - added);
    sum_ = sum;
  }
  /// Returns the sum, rounded to float.
  AGON_DEVICE_INLINE float value() const { return std::isnan(error_) ? sum_ : sum_ + error_; }  // keeps infinity

 private:
  float sum_ = 0.f, error_ = 0.f;
};

}  // namespace agon::cuda
