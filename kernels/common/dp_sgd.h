#pragma once

// The formulas of ops::ClippedSum and ops::NoisyMean, shared by all devices.

#include <cmath>
#include <limits>

#include "kernels/ops.h"

namespace agon::formulas {

/// Returns the factor that clips a sample's gradient. It is 0 only if the sample must be skipped.
AGON_DEVICE_INLINE double clip_factor(const ops::ClippedSum& op, int64_t sample) {
  const float sq_norm = op.sq_norm[sample];
  if (!(sq_norm <= std::numeric_limits<float>::max())) return 0;
  const double norm = std::sqrt(static_cast<double>(sq_norm));
  return norm > op.max_norm ? op.max_norm / norm : 1;
}

/// Computes element i of replica r.
AGON_DEVICE_INLINE void noisy_mean(const ops::NoisyMean& op, double per_step, int64_t r, int64_t i) {
  double value = op.sum.at(r)[i];
  op.sum.at(r)[i] = 0;
  if (op.noise) {
    // Adding 0 turns -0 into +0, whose sign would tell from which side the sum was rounded.
    value = (std::rint(value * per_step + op.noise.at(r)[i]) + 0.0) * op.step;
    op.noise.at(r)[i] = 0;
  }
  op.y.at(r)[i] = static_cast<float>(value * op.scale);
}

}  // namespace agon::formulas
