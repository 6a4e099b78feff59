#pragma once

#include <cstdint>

namespace agon {

/// Describes a learning-rate schedule: a linear warmup, then a constant rate or a decay to zero.
struct LrSchedule {
  /// Selects the shape after the warmup.
  enum class Kind { kConstant, kLinear, kCosine };

  Kind kind = Kind::kConstant;
  int64_t warmup = 0;      ///< iterations of linear warmup
  int64_t iterations = 0;  ///< length of the run; a decay reaches zero just after the last iteration

  /// Returns true if the rate depends on the iteration.
  bool varies() const { return kind != Kind::kConstant || warmup > 0; }
  /// Returns the learning rate at `iteration`, counted from 1, for a peak rate of `base_rate`.
  double rate(double base_rate, int64_t iteration) const;
};

}  // namespace agon
