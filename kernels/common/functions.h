#pragma once

// The functions of ops::MapReduce and their first two derivatives, shared by all devices. They follow the rules of
// formulas.h, so loops over them vectorize.

#include "kernels/common/formulas.h"

namespace agon::formulas {

/// Holds the standard normal distribution at one point.
struct Normal {
  float cdf;      ///< cumulative probability, within 3e-7
  float density;  ///< its derivative
};

/// Evaluates the standard normal distribution with the erfc of Abramowitz & Stegun (1964), formula 7.1.26.
AGON_DEVICE_INLINE Normal standard_normal(float x) {
  const float bell = exp(-0.5f * x * x), t = 1.f / std::fma(0.231641888f, absolute(x), 1.f);
  float p = 0.5307027145f;
  p = std::fma(p, t, -0.7265760135f);
  p = std::fma(p, t, 0.7107068705f);
  p = std::fma(p, t, -0.142248368f);
  p = std::fma(p, t, 0.127414796f);
  const float tail = p * t * bell;
  return {x < 0.f ? tail : 1.f - tail, 0.398942280f * bell};
}

/// Returns derivative number `order` (0, 1 or 2) of a function at x. With constant selectors it has no branches.
[[gnu::always_inline]] AGON_DEVICE_INLINE float evaluate(Function function, int order, float x) {
  const auto select = [order](float value, float first, float second) {
    return order == 0 ? value : order == 1 ? first : second;
  };
  switch (function) {
    case Function::kIdentity:
      return select(x, 1.f, 0.f);
    case Function::kRelu:
      return select(Relu{}(x), Relu{}.derivative(x), 0.f);
    case Function::kAbs:
      return select(absolute(x), sign(x), 0.f);
    case Function::kExp:
      return exp(x);
    case Function::kRsqrt: {
      const float y = 1.f / std::sqrt(x), cube = y * y * y;
      return select(y, -0.5f * cube, 0.75f * cube * y * y);
    }
    case Function::kGelu: {
      const Normal n = standard_normal(x);
      return select(x * n.cdf, std::fma(x, n.density, n.cdf), n.density * std::fma(-x, x, 2.f));
    }
    case Function::kSilu: {
      const float s = sigmoid(x), rest = 1.f - s;
      return select(x * s, s * std::fma(x, rest, 1.f), s * rest * std::fma(x, rest - s, 2.f));
    }
    case Function::kHardswish:
    case Function::kHardsigmoid: {
      const float gate = smaller(larger(x + 3.f, 0.f), 6.f) * (1.f / 6), slope = absolute(x) < 3.f ? 1.f / 6 : 0.f;
      if (function == Function::kHardsigmoid) return select(gate, slope, 0.f);
      return select(x * gate, std::fma(x, slope, gate), 2.f * slope);
    }
  }
  return x;
}

}  // namespace agon::formulas
