// Fused bias and activation, and their backward pass, which also computes the bias gradient.
#include "kernels/common/formulas.h"
#include "kernels/cpu/epilogue.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {

void ReplicaEpilogue::row(float* y, int64_t first, int64_t count) const {
  formulas::with_activation(activation_, slope_, [&](auto f) {
    float* __restrict out = y;
    if (!bias_) {
      for (int64_t i = 0; i < count; ++i) out[i] = f(out[i]);
      return;
    }
    const float* __restrict bias = bias_ + first;
    for (int64_t i = 0; i < count; ++i) out[i] = f(out[i] + bias[i]);
  });
}

void ReplicaEpilogue::rows(float* y, int64_t rows, int64_t cols) const {
  if (!*this) return;
  if (!bias_) return row(y, 0, rows * cols);
  ReplicaEpilogue strip = *this;
  float* const bias = scratch(kParameterSlot, strip_width(cols));
  fill_strip(bias, bias_, cols);
  strip.bias_ = bias;
  each_strip(0, rows, cols, [&](int64_t first, int64_t count) { strip.row(y + first, 0, count); });
}

void enqueue(Stream& stream, const ops::BiasActivation& op) {
  if (!op.epilogue) return;
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    ReplicaEpilogue(op.epilogue, r).rows(op.y.at(r) + begin * op.cols, end - begin, op.cols);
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
    stream.add({op.replicas, 1, false, [=](int64_t r, int64_t) {
                  const double* sum = sums.at(r, 0);
                  for (int64_t i = 0; i < op.cols; ++i) op.dbias.at(r)[i] = static_cast<float>(sum[i]);
                }});
  });
}

}  // namespace agon::cpu
