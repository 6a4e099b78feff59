// Fused bias and activation, and their backward pass, which also computes the bias gradient.
#include "kernels/common/formulas.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {

#if AGON_TILES
namespace {

/// Returns true for the piecewise polynomial activations, which have vector versions below. These round exactly like
/// those in formulas.h.
bool is_piecewise(Activation f) { return f != Activation::kTanh && f != Activation::kSigmoid && f != Activation::kElu; }

Vector hardsigmoid(Vector x) {
  x += 3.f;
  x = x < 0.f ? zero() : x;
  return (6.f < x ? splat(6.f) : x) * (1.f / 6);
}

Vector activate(Activation f, float slope, Vector x) {
  if (f == Activation::kNone) return x;
  return f == Activation::kHardswish ? x * hardsigmoid(x)
         : f == Activation::kRelu    ? relu(x)
                                     : leaky_relu(x, splat(slope));
}

Vector derivative(Activation f, float slope, Vector at) {
  if (f != Activation::kHardswish) return at > 0.f ? splat(1.f) : splat(f == Activation::kRelu ? 0.f : slope);
  return fmadd(at, at * at < 9.f ? splat(1.f / 6) : zero(), hardsigmoid(at));
}

}  // namespace
#endif

// NOLINTNEXTLINE(readability-function-cognitive-complexity): each case inlines its own vector loop
void ReplicaEpilogue::rows(std::span<float* const> rows, int64_t first, int64_t count) const {
  if (count == 0) return;
  const Epilogue e = e_;  // A local copy stays in registers.
#if AGON_TILES
  if (is_piecewise(e.activation) && is_piecewise(e.factor.activation)) {
    constexpr int64_t kAhead = 512;  // floats; the hardware prefetcher stops at each page
    const Lanes last = lanes((count - 1) % kVector + 1);
    // Applies the activation f, and multiplies by the derivative of the activation g. `has_terms` tells whether there
    // is a bias or a residual, and `keeps` whether the preactivation is stored.
    const auto run = [&](Activation f, Activation g, bool has_terms, bool keeps) __attribute__((always_inline)) {
      for (float* const y : rows) {
        const auto step = [&, at = y - output_ ](int64_t i, Lanes in) __attribute__((always_inline)) {
          Vector v = load(in, y + i);
          if (has_terms && e.bias) v += load(in, e.bias.data + first + i);
          if (has_terms && e.residual) v += load(in, e.residual.data + at + i);
          if (keeps) store(e.preactivation.data + at + i, in, v);
          v = activate(f, e.slope, v);
          if (g != Activation::kNone) v *= derivative(g, e.factor.slope, load(in, e.factor.at.data + at + i));
          store(y + i, in, v);
          if (i + kAhead < count && (keeps || g != Activation::kNone))
            __builtin_prefetch((keeps ? e.preactivation.data : e.factor.at.data) + at + i + kAhead);
        };
        int64_t i = 0;
        for (; i + kVector < count; i += kVector) step(i, lanes(kVector));
        step(i, last);
      }
    };
    // The common cases get loops without branches.
    using enum Activation;
    if (e.bias || e.residual) return run(e.activation, e.factor.activation, true, bool{e.preactivation});
    if (e.activation == kHardswish && e.preactivation && !e.factor) return run(kHardswish, kNone, false, true);
    if (e.activation != kNone || e.preactivation)
      return run(e.activation, e.factor.activation, false, bool{e.preactivation});
    if (e.factor.activation == kHardswish) return run(kNone, kHardswish, false, false);
    if (e.factor.activation == kRelu) return run(kNone, kRelu, false, false);
    if (e.factor) run(kNone, kLeakyRelu, false, false);
    return;
  }
#endif
  // The general case takes one pass over the row for each part of the epilogue.
  for (float* const y : rows) {
    const int64_t at = y - output_;
    for (const float* term : {e.bias ? e.bias.data + first : nullptr, e.residual ? e.residual.data + at : nullptr})
      for (int64_t i = 0; term && i < count; ++i) y[i] += term[i];
    if (e.preactivation) std::copy_n(y, count, e.preactivation.data + at);
    formulas::with_activation(e.activation, e.slope, [=](auto f) {
      for (int64_t i = 0; i < count; ++i) y[i] = f(y[i]);
    });
    if (!e.factor) continue;
    formulas::with_activation(e.factor.activation, e.factor.slope, [=, z = e.factor.at.data + at](auto f) {
      for (int64_t i = 0; i < count; ++i) y[i] *= f.derivative(z[i]);
    });
  }
}

void ReplicaEpilogue::matrix(float* y, int64_t rows, int64_t cols) const {
  if (!*this) return;
  if (!e_.bias) return row(y, 0, rows * cols);
  // Repeating the bias along a strip of several rows lets narrow matrices use long vector loops.
  ReplicaEpilogue strip = *this;
  float* const bias = scratch(kParameterSlot, strip_width(cols));
  fill_strip(bias, e_.bias.data, cols);
  strip.e_.bias.data = bias;
  each_strip(0, rows, cols, [&](int64_t first, int64_t count) { strip.row(y + first, 0, count); });
}

void enqueue(Stream& stream, const ops::BiasActivation& op) {
  if (!op.epilogue) return;
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    ReplicaEpilogue(op.epilogue, op.y, r).matrix(op.y.at(r) + begin * op.cols, end - begin, op.cols);
  });
}

void enqueue(Stream& stream, const ops::BiasActivationGrad& op) {
  if (!op.dbias && op.activation == Activation::kNone) return;
  formulas::with_activation(op.activation, op.slope, [&](auto f) {
    if (!op.dbias) {
      each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op, f](int64_t r, int64_t begin, int64_t end) {
        float* __restrict dy = op.dy.at(r);
        const float* __restrict y = op.y.at(r);
        const auto local = f;  // a local copy stays in registers, so the loop vectorizes
        for (int64_t i = begin * op.cols; i < end * op.cols; ++i) dy[i] *= local.derivative(y[i]);
      });
      return;
    }
    // With a bias, one pass both scales dy by the derivative and sums it over the rows.
    constexpr bool kActive = !std::is_same_v<decltype(f), formulas::Identity>;
    const RowShape shape{op.replicas, 1, op.rows, op.cols};
    const auto add = [op, f](int64_t r, int64_t, int64_t begin, int64_t end, float* total) {
      float* const gradient = op.dy.at(r);
      const float* const output = kActive ? op.y.at(r) : gradient;
      each_strip(begin, end, op.cols, [=](int64_t first, int64_t n) {
        float* __restrict dy = gradient + first, * __restrict sum = total;
        const float* __restrict y = output + first;
        for (int64_t i = 0; i < n; ++i) {
          float d = dy[i];
          if constexpr (kActive) dy[i] = d *= f.derivative(y[i]);  // y may be null for the identity
          sum[i] += d;
        }
      });
    };
    const RowSums sums = sum_rows(stream, shape, 1, op.intra_op, add);
    stream.add({op.replicas, 1, /*cross_replica=*/false, [=](int64_t r, int64_t) {
                  const double* sum = sums.at(r, 0);
                  for (int64_t i = 0; i < op.cols; ++i) op.dbias.at(r)[i] = static_cast<float>(sum[i]);
                }});
  });
}

}  // namespace agon::cpu
