#pragma once

// Element-wise formulas, shared by all devices.
//
// They avoid branches and calls to the C library, and every fused multiply-add is explicit. Loops over them therefore
// vectorize, and the vector body, the scalar tail and any split across threads give bitwise identical results.

#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>

#include "kernels/ops.h"

namespace agon::formulas {

/// Returns the maximum; returns a if either is NaN.
AGON_DEVICE_INLINE float larger(float a, float b) { return a < b ? b : a; }
/// Returns the minimum; returns a if either is NaN.
AGON_DEVICE_INLINE float smaller(float a, float b) { return b < a ? b : a; }
/// Returns |x|.
AGON_DEVICE_INLINE float absolute(float x) { return std::fabs(x); }
/// Returns -1, 0 or 1.
AGON_DEVICE_INLINE float sign(float x) { return (x > 0.f ? 1.f : 0.f) - (x < 0.f ? 1.f : 0.f); }

/// Holds the range reduction exp(x) = 2^power (1 + rest), which exp and expm1 share.
struct ExpParts {
  int32_t power;  ///< round(x / ln 2)
  float rest;     ///< expm1 of the reduced argument, |reduced| <= ln(2) / 2
};

/// Splits exp(x) into 2^power (1 + rest), for x in [-104, 89].
AGON_DEVICE_INLINE ExpParts exp_parts(float x) {
  constexpr float kRound = 12582912.f;  // 1.5 * 2^23: adding it leaves the rounded integer in the low bits
  const float shifted = std::fma(x, 1.44269504f, kRound);
  const float n = shifted - kRound;
  const float r = std::fma(n, 2.12194440e-4f, std::fma(n, -0.693359375f, x));  // ln 2 in two parts
  // r = x - n ln 2 is small, so a polynomial approximates it: expm1(r) = r + r^2 p(r).
  float p = 1.9875691500e-4f;
  p = std::fma(p, r, 1.3981999507e-3f);
  p = std::fma(p, r, 8.3334519073e-3f);
  p = std::fma(p, r, 4.1665795894e-2f);
  p = std::fma(p, r, 1.6666665459e-1f);
  p = std::fma(p, r, 5.0000001201e-1f);
  return {std::bit_cast<int32_t>(shifted) - std::bit_cast<int32_t>(kRound), std::fma(p, r * r, r)};
}

/// Returns 2^n for -126 <= n <= 127.
AGON_DEVICE_INLINE float power_of_two(int32_t n) { return std::bit_cast<float>(static_cast<uint32_t>(n + 127) << 23); }

/// Returns e^x.
AGON_DEVICE_INLINE float exp(float x) {
  const ExpParts e = exp_parts(smaller(larger(x, -104.f), 89.f));
  const int32_t half = e.power >> 1;  // two factors, to reach both 2^128 and the denormals
  return (1.f + e.rest) * power_of_two(half) * power_of_two(e.power - half);
}

/// Returns exp(x) - 1 without cancellation, for x <= 88.
AGON_DEVICE_INLINE float expm1(float x) {
  const ExpParts e = exp_parts(smaller(larger(x, -40.f), 88.f));
  const float scale = power_of_two(e.power);
  return std::fma(scale, e.rest, scale - 1.f);
}

/// Returns the natural logarithm of a positive, normal number. NaN and infinity pass through.
AGON_DEVICE_INLINE float log(float x) {
  constexpr int32_t kRootHalf = 0x3f3504f3;  // sqrt(1/2): the mantissa is taken from [sqrt(1/2), sqrt(2))
  // Split x into 2^n (1 + f). Then log x = n ln 2 + log(1 + f), with ln 2 in two parts and log(1 + f) = f - f^2 / 2 +
  // f^3 p(f) for a polynomial p.
  const int32_t offset = std::bit_cast<int32_t>(x) - kRootHalf;
  const float n = static_cast<float>(offset >> 23);
  const float f = std::bit_cast<float>((offset & 0x7fffff) + kRootHalf) - 1.f;
  float p = 7.0376836292e-2f;
  p = std::fma(p, f, -1.1514610310e-1f);
  p = std::fma(p, f, 1.1676998740e-1f);
  p = std::fma(p, f, -1.2420140846e-1f);
  p = std::fma(p, f, 1.4249322787e-1f);
  p = std::fma(p, f, -1.6668057665e-1f);
  p = std::fma(p, f, 2.0000714765e-1f);
  p = std::fma(p, f, -2.4999993993e-1f);
  p = std::fma(p, f, 3.3333331174e-1f);
  const float square = f * f;
  float y = std::fma(n, -2.12194440e-4f, p * f * square);
  y = std::fma(-0.5f, square, y) + f;
  return x < std::numeric_limits<float>::infinity() ? std::fma(n, 0.693359375f, y) : x;
}

/// Returns log(1 + x) for x in [0, 1].
AGON_DEVICE_INLINE float log1p(float x) {
  const float u = 1.f + x;
  return log(u) + (x - (u - 1.f)) / u;  // the second term corrects the rounding error of u
}

/// Returns 1 / (1 + exp(-x)).
AGON_DEVICE_INLINE float sigmoid(float x) { return 1.f / (1.f + exp(-x)); }

/// Returns log(1 + exp(x)) without overflow for large |x|.
AGON_DEVICE_INLINE float softplus(float x) { return larger(x, 0.f) + log1p(exp(-absolute(x))); }

/// Returns the hyperbolic tangent.
AGON_DEVICE_INLINE float tanh(float x) {
  const float e = expm1(smaller(2.f * absolute(x), 40.f));
  return std::copysign(e / (e + 2.f), x);
}

// Activation functors: operator() returns y = f(x), and derivative() returns f'(x) as a function of y.

/// Computes x.
struct Identity {
  AGON_DEVICE_INLINE float operator()(float x) const { return x; }
  AGON_DEVICE_INLINE float derivative(float) const { return 1.f; }
};
/// Computes max(x, 0).
struct Relu {
  AGON_DEVICE_INLINE float operator()(float x) const { return x < 0.f ? 0.f : x; }
  AGON_DEVICE_INLINE float derivative(float y) const { return y > 0.f ? 1.f : 0.f; }
};
/// Computes x for x > 0, else slope * x.
struct LeakyRelu {
  float slope;
  AGON_DEVICE_INLINE float operator()(float x) const { return x > 0.f ? x : slope * x; }
  AGON_DEVICE_INLINE float derivative(float y) const { return y > 0.f ? 1.f : slope; }
};
/// Computes tanh(x).
struct Tanh {
  AGON_DEVICE_INLINE float operator()(float x) const { return tanh(x); }
  AGON_DEVICE_INLINE float derivative(float y) const { return std::fma(-y, y, 1.f); }
};
/// Computes 1 / (1 + exp(-x)).
struct Sigmoid {
  AGON_DEVICE_INLINE float operator()(float x) const { return sigmoid(x); }
  AGON_DEVICE_INLINE float derivative(float y) const { return y * (1.f - y); }
};
/// Computes x for x > 0, else alpha (exp(x) - 1).
struct Elu {
  float alpha;
  AGON_DEVICE_INLINE float operator()(float x) const { return x > 0.f ? x : alpha * expm1(smaller(x, 0.f)); }
  AGON_DEVICE_INLINE float derivative(float y) const { return y > 0.f ? 1.f : y + alpha; }
};
/// Computes x hardsigmoid(x). It is not monotonic, so derivative() takes x.
struct Hardswish {
  /// Returns the hard sigmoid.
  static AGON_DEVICE_INLINE float gate(float x) { return smaller(larger(x + 3.f, 0.f), 6.f) * (1.f / 6); }
  /// Returns the derivative of the hard sigmoid.
  static AGON_DEVICE_INLINE float gate_slope(float x) { return absolute(x) < 3.f ? 1.f / 6 : 0.f; }
  AGON_DEVICE_INLINE float operator()(float x) const { return x * gate(x); }
  AGON_DEVICE_INLINE float derivative(float x) const { return std::fma(x, gate_slope(x), gate(x)); }
};

/// Calls use(f), where f is the functor of `activation`. A loop inside `use` is then compiled once per activation.
template <class Use>
AGON_DEVICE_INLINE void with_activation(Activation activation, float slope, Use use) {
  switch (activation) {
    case Activation::kNone:
      return use(Identity{});
    case Activation::kRelu:
      return use(Relu{});
    case Activation::kLeakyRelu:
      return use(LeakyRelu{slope});
    case Activation::kTanh:
      return use(Tanh{});
    case Activation::kSigmoid:
      return use(Sigmoid{});
    case Activation::kElu:
      return use(Elu{slope});
    case Activation::kHardswish:
      return use(Hardswish{});
  }
}

// Losses.

/// Holds a function's value and derivative at one point.
struct ValueAndGrad {
  float value;  ///< f(x)
  float grad;   ///< f'(x)
};

/// Returns -log sigmoid(l), the binary cross-entropy with target "real".
AGON_DEVICE_INLINE ValueAndGrad minus_log_real(float l) { return {softplus(-l), -sigmoid(-l)}; }
/// Returns -log(1 - sigmoid(l)), the binary cross-entropy with target "fake".
AGON_DEVICE_INLINE ValueAndGrad minus_log_fake(float l) { return {softplus(l), sigmoid(l)}; }

/// Returns the adversarial loss of one logit l, and its derivative. `role` selects the term; ops::GanLossKind lists the
/// formulas.
AGON_DEVICE_INLINE ValueAndGrad gan_loss(ops::GanLossKind kind, ops::GanRole role, float l) {
  using ops::GanLossKind, ops::GanRole;
  const bool fake = role == GanRole::kFake, generator = role == GanRole::kGenerator;
  switch (kind) {
    case GanLossKind::kMinimax:
      if (generator) return {-softplus(l), -sigmoid(l)};
      [[fallthrough]];
    case GanLossKind::kNonSaturating:
      return fake ? minus_log_fake(l) : minus_log_real(l);
    case GanLossKind::kLeastSquares: {
      const float residual = fake ? l : l - 1.f;
      return {0.5f * residual * residual, residual};
    }
    case GanLossKind::kSquaredProbability: {
      const float D = sigmoid(l), residual = fake ? D : D - 1.f;
      return {residual * residual, 2.f * residual * D * (1.f - D)};
    }
    case GanLossKind::kHinge:
      if (!generator) {
        const float direction = fake ? 1.f : -1.f;
        const float residual = 1.f + direction * l;
        return {residual < 0.f ? 0.f : residual, residual <= 0.f ? 0.f : direction};
      }
      [[fallthrough]];
    case GanLossKind::kWasserstein:
      return fake ? ValueAndGrad{l, 1.f} : ValueAndGrad{-l, -1.f};
  }
  return {};
}

/// Returns a sample's contribution to the loss. A relativistic discriminator loss visits each pair twice, so it is
/// halved.
AGON_DEVICE_INLINE float pair_weighted(const ops::GanLoss& op, float value) {
  return op.paired_logits && op.role != ops::GanRole::kGenerator ? value / 2 : value;
}

/// Returns the penalty of one sample, given the `norm` of its input gradient g. The result's `grad` is a factor: the
/// derivative of the batch's mean penalty with respect to g is grad * g.
AGON_DEVICE_INLINE ValueAndGrad gradient_penalty(const ops::GradientPenalty& op, double norm) {
  const double excess = norm - op.target, factor = op.target == 0.f ? 1 : norm > 0 ? excess / norm : 0;
  return {static_cast<float>(op.weight * excess * excess / 2),
          static_cast<float>(op.weight * factor / static_cast<double>(op.batch))};
}

/// Returns the cross-entropy -log p[label] with p = softmax(logits), and writes gradient = scale (p - onehot(label)).
/// The label must be in 0 .. classes - 1.
AGON_DEVICE_INLINE double softmax_cross_entropy(const float* logits, int64_t classes, int32_t label, float scale,
                                                float* gradient) {
  float largest = logits[0];
  for (int64_t c = 1; c < classes; ++c) largest = larger(largest, logits[c]);
  float sum = 0.f;
  for (int64_t c = 0; c < classes; ++c) {
    gradient[c] = exp(logits[c] - largest);
    sum += gradient[c];
  }
  for (int64_t c = 0; c < classes; ++c) gradient[c] = scale * (gradient[c] / sum - (c == label ? 1.f : 0.f));
  return static_cast<double>(log(sum)) + largest - logits[label];
}

/// Writes the one-hot vector of sample b of replica r or, with op.argmax, derives the sample's label from its vector.
AGON_DEVICE_INLINE void one_hot(const ops::OneHot& op, int64_t r, int64_t b) {
  float* const x = op.x.at(r) + b * op.classes;
  int32_t& label = op.labels.at(r)[b];
  if (!op.argmax) {
    for (int32_t c = 0; c < op.classes; ++c) x[c] = c == label ? 1.f : 0.f;
    return;
  }
  int32_t largest = 0;
  for (int32_t c = 1; c < op.classes; ++c)
    if (x[c] > x[largest]) largest = c;
  label = largest;
}

// Optimizers.

/// Holds the scalars of one optimizer step for one replica (see ops::Optimizer).
struct OptimizerStep {
  float beta1;       ///< decay of m
  float beta2;       ///< decay of v
  float epsilon;     ///< added to the denominator
  float scale;       ///< multiplies the gradient
  float bound;       ///< weight clipping bound; infinite without clipping
  float rate;        ///< learning rate; for Adam divided by 1 - beta1^t
  float correction;  ///< 1 / sqrt(1 - beta2^t) for Adam

  AGON_DEVICE_INLINE OptimizerStep(const ops::Optimizer& o, float rate, float correction)
      : beta1(o.beta1),
        beta2(o.beta2),
        epsilon(o.epsilon),
        scale(o.scale),
        bound(o.clip > 0.f ? o.clip : std::numeric_limits<float>::infinity()),
        rate(rate),
        correction(correction) {}

  /// Updates one weight and its moments. Pass a dummy for a moment that the optimizer does not have.
  template <ops::Optimizer::Kind kKind>
  AGON_DEVICE_INLINE void update(float& w, float gradient, float& m, float& v) const {
    using Kind = ops::Optimizer::Kind;
    const float g = scale * gradient;
    if constexpr (kKind == Kind::kAdam) {  // bias correction is folded into rate and correction
      m = std::fma(beta1, m, (1.f - beta1) * g);
      v = std::fma(beta2, v, (1.f - beta2) * g * g);
      w = std::fma(-rate, m / std::fma(std::sqrt(v), correction, epsilon), w);
    } else if constexpr (kKind == Kind::kSgd) {
      m = std::fma(beta1, m, g);
      w = std::fma(-rate, m, w);
    } else {
      v = std::fma(beta2, v, (1.f - beta2) * g * g);
      w = std::fma(-rate, g / (std::sqrt(v) + epsilon), w);
    }
    w = smaller(larger(w, -bound), bound);
  }
};

/// Returns Adam's bias-corrected learning rate, learning_rate / (1 - beta1^t).
AGON_DEVICE_INLINE float adam_rate(float learning_rate, float beta1, int32_t t) {
  return static_cast<float>(learning_rate / (1 - std::pow(static_cast<double>(beta1), static_cast<double>(t))));
}
/// Returns the bias correction of Adam's second moment, 1 / sqrt(1 - beta2^t).
AGON_DEVICE_INLINE float adam_correction(float beta2, int32_t t) {
  return static_cast<float>(1 / std::sqrt(1 - std::pow(static_cast<double>(beta2), static_cast<double>(t))));
}

/// Calls the generic lambda `use` with the optimizer's `kind` as its template argument.
template <class Use>
AGON_DEVICE_INLINE void with_kind(ops::Optimizer::Kind kind, const Use& use) {
  using Kind = ops::Optimizer::Kind;
  switch (kind) {
    case Kind::kAdam:
      return use.template operator()<Kind::kAdam>();
    case Kind::kSgd:
      return use.template operator()<Kind::kSgd>();
    case Kind::kRmsProp:
      return use.template operator()<Kind::kRmsProp>();
  }
}

// Random numbers from 32 random bits.

/// Returns a uniform number in [0, 1), a multiple of 2^-24.
AGON_DEVICE_INLINE float uniform(uint32_t bits) { return static_cast<float>(bits >> 8) * 0x1p-24f; }

/// Rounds x stochastically to bfloat16: adds 16 random bits below the bits that are kept, then truncates. `number` is
/// the index of x in its array, and `words` is Philox block number / 8, which has the random bits of eight elements.
AGON_DEVICE_INLINE float bfloat16_stochastic(float x, const uint32_t (&words)[4], int64_t number) {
  const uint32_t random_bits = words[number % 8 / 2] >> number % 2 * 16 & 0xffffu;
  const uint32_t bits = std::bit_cast<uint32_t>(x), infinite = 0x7f800000u;  // exponent of inf and NaN
  return std::bit_cast<float>(((bits & infinite) == infinite ? bits : bits + random_bits) & 0xffff0000u);
}

/// Returns a uniform label in 0 .. classes - 1.
AGON_DEVICE_INLINE int32_t uniform_label(uint32_t bits, int64_t classes) {
  return static_cast<int32_t>((static_cast<uint64_t>(bits) * static_cast<uint64_t>(classes)) >> 32);
}

/// Holds two independent standard normal numbers.
struct NormalPair {
  float first;   ///< radius * cos(angle)
  float second;  ///< radius * sin(angle)
};

/// Returns the radius sqrt(-2 log u) of the Box-Muller transform, for a uniform u in (0, 1].
AGON_DEVICE_INLINE float normal_radius(uint32_t bits) {
  return std::sqrt(-2.f * log(std::fma(static_cast<float>(bits), 0x1p-32f, 0x1p-33f)));
}
/// Returns radius * (cos, sin) of the angle angle_bits / 2^32 turns, the second half of the Box-Muller transform.
AGON_DEVICE_INLINE NormalPair normal_pair_at(float radius, uint32_t angle_bits) {
  // Split the angle into a number of quarter turns and a rest `a` of at most an eighth of a turn, in radians.
  // Polynomials give the sine and cosine of `a`, and the quarter turns swap and negate them.
  const uint32_t quadrant = (angle_bits + 0x20000000u) >> 30;
  const float a = static_cast<float>(static_cast<int32_t>(angle_bits - (quadrant << 30))) * 1.46291807927e-9f;
  const float z = a * a;
  const float sine =
      std::fma(std::fma(std::fma(-1.9515295891e-4f, z, 8.3321608736e-3f), z, -1.6666654611e-1f) * z, a, a);
  const float cosine =
      std::fma(std::fma(std::fma(std::fma(2.443315711809948e-5f, z, -1.388731625493765e-3f), z, 4.166664568298827e-2f),
                        z, -0.5f),
               z, 1.f);
  const bool swapped = quadrant & 1;
  const float c = swapped ? -sine : cosine, s = swapped ? cosine : sine;
  const float signed_radius = quadrant & 2 ? -radius : radius;
  return {signed_radius * c, signed_radius * s};
}
/// Returns two standard normal numbers (Box & Muller 1958).
AGON_DEVICE_INLINE NormalPair normal_pair(uint32_t radius_bits, uint32_t angle_bits) {
  return normal_pair_at(normal_radius(radius_bits), angle_bits);
}

}  // namespace agon::formulas
