// The softmax of each row of a matrix, and its gradient.
#include "kernels/common/formulas.h"
#include "kernels/cpu/operations.h"
#include "kernels/cpu/rows.h"

namespace agon::cpu {
namespace {

/// Returns the maximum of x [count]. The floats are mapped to integers that sort in the same order, because the
/// compiler vectorizes an integer maximum, but not a floating-point one.
float maximum(const float* x, int64_t count) {
  const auto flip = [](int32_t bits) { return bits ^ (bits >> 31 & INT32_MAX); };
  int32_t largest = INT32_MIN;
  for (int64_t i = 0; i < count; ++i) largest = std::max(largest, flip(std::bit_cast<int32_t>(x[i])));
  return std::bit_cast<float>(flip(largest));
}

}  // namespace

void enqueue(Stream& stream, const ops::Softmax& op) {
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const int64_t cols = op.cols;
    for (int64_t row = begin; row < end; ++row) {
      const float* x = op.x.at(r) + row * cols;
      float* y = op.y.at(r) + row * cols;
      const float largest = maximum(x, cols), scale = op.scale;
      for (int64_t i = 0; i < cols; ++i) y[i] = formulas::exp(scale * (x[i] - largest));
      const auto inverse = static_cast<float>(1 / sum_over(cols, [=](int64_t i) { return y[i]; }));
      for (int64_t i = 0; i < cols; ++i) y[i] *= inverse;
    }
  });
}

void enqueue(Stream& stream, const ops::SoftmaxGrad& op) {
  each_row(stream, op.replicas, op.rows, op.cols, op.intra_op, [op](int64_t r, int64_t begin, int64_t end) {
    const int64_t cols = op.cols;
    for (int64_t row = begin; row < end; ++row) {
      const float *y = op.y.at(r) + row * cols, *dy = op.dy.at(r) + row * cols;
      float* dx = op.dx.at(r) + row * cols;
      const float dot = static_cast<float>(sum_over(cols, [=](int64_t i) { return y[i] * dy[i]; })), scale = op.scale;
      for (int64_t i = 0; i < cols; ++i) dx[i] = scale * y[i] * (dy[i] - dot);
    }
  });
}

}  // namespace agon::cpu
