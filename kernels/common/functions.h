#pragma once

// The functions of ops::MapReduce and their first two derivatives, shared by all devices. They follow the rules of
// formulas.h, so loops over them vectorize.

#include "kernels/common/formulas.h"

namespace agon::formulas {

/// Returns the standard normal CDF, with an absolute error below 3e-7 (Abramowitz & Stegun 1964, formula 26.2.19).
AGON_DEVICE_INLINE float normal_cdf(float x) {
  // The tail probability is 0.5 / (1 + p)^16, where p is a polynomial in |x|. Four squarings give the 16th power.
  const float z = absolute(x);
  float p = 5.3830e-6f;
  p = std::fma(p, z, 4.88906e-5f);
  p = std::fma(p, z, 3.80036e-5f);
  p = std::fma(p, z, 3.2776263e-3f);
  p = std::fma(p, z, 2.11410061e-2f);
  p = std::fma(p, z, 4.98673470e-2f) * z;
  p *= p + 2.f;  // (1 + p)^2 - 1, which keeps the digits of a small p
  p *= p + 2.f;
  p = (p + 1.f) * (p + 1.f);
  const float tail = 0.5f / (p * p);
  return x < 0.f ? tail : 1.f - tail;
}

/// Returns f(x), f'(x) or f''(x) for `order` 0, 1 or 2. If `function` and `order` are compile-time constants, the
/// switch disappears, so that a loop around the call vectorizes.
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
    case Function::kSaturate: {
      constexpr float kMax = 0x1.fffffep127f;
      return select(x > kMax ? kMax : x < -kMax ? -kMax : x, 1.f, 0.f);
    }
    case Function::kExp:
      return exp(x);
    case Function::kRsqrt: {
      const float y = 1.f / std::sqrt(x), cube = y * y * y;
      return select(y, -0.5f * cube, 0.75f * cube * y * y);
    }
    case Function::kGelu: {
      const float cdf = normal_cdf(x), density = 0.398942280f * exp(-0.5f * x * x);
      return select(x * cdf, std::fma(x, density, cdf), density * std::fma(-x, x, 2.f));
    }
    case Function::kSilu: {
      const float s = sigmoid(x), rest = 1.f - s;
      return select(x * s, s * std::fma(x, rest, 1.f), s * rest * std::fma(x, rest - s, 2.f));
    }
    case Function::kHardswish:
      return select(Hardswish{}(x), Hardswish{}.derivative(x), 2.f * Hardswish::gate_slope(x));
    case Function::kHardsigmoid:
      return select(Hardswish::gate(x), Hardswish::gate_slope(x), 0.f);
    case Function::kLog: {
      constexpr float kInfinity = std::numeric_limits<float>::infinity(),
                      kNan = std::numeric_limits<float>::quiet_NaN();
      // log() needs a normal number, so a denormal is scaled by 2^24, and 24 ln 2 is subtracted.
      const bool is_denormal = x < std::numeric_limits<float>::min();
      const float y = log(absolute(is_denormal ? x * 0x1p24f : x)) - (is_denormal ? 16.6355323f : 0.f),
                  inverse = 1.f / x;
      return select(x > 0.f ? y : x == 0.f ? -kInfinity : kNan, inverse, -inverse * inverse);
    }
    case Function::kSqrt: {
      const float y = std::sqrt(x), slope = 0.5f / y;
      return select(y, slope, -2.f * slope * slope * slope);
    }
    case Function::kReciprocal: {
      const float y = 1.f / x;
      return select(y, -y * y, 2.f * y * y * y);
    }
    case Function::kSigmoid: {
      const float s = sigmoid(x), rest = 1.f - s;
      return select(s, s * rest, s * rest * (rest - s));
    }
    case Function::kSoftplus: {
      const float s = sigmoid(x);
      return select(softplus(x), s, s * (1.f - s));
    }
    case Function::kTanh: {
      const float y = tanh(x), slope = Tanh{}.derivative(y);
      return select(y, slope, -2.f * y * slope);
    }
  }
  return x;
}

}  // namespace agon::formulas
