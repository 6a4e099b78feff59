// DP-SGD: the norms of per-sample gradients, their clipped sum, and its noise.
#include "kernels/common/dp_sgd.h"

#include <algorithm>
#include <vector>

#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

/// Sums in double, in independent lanes so that the loop vectorizes.
double sum_of_squares(const float* x, int64_t count) {
  constexpr int64_t kLanes = 16;
  double lanes[kLanes] = {};
  const int64_t whole = count - count % kLanes;
  for (int64_t i = 0; i < whole; i += kLanes)
    for (int64_t lane = 0; lane < kLanes; ++lane) lanes[lane] += double{x[i + lane]} * x[i + lane];
  for (int64_t i = whole; i < count; ++i) lanes[i - whole] += double{x[i]} * x[i];
  double total = 0;
  for (const double lane : lanes) total += lane;
  return total;
}

}  // namespace

void enqueue(Stream& stream, const ops::GradientNorms& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                for (int64_t row = 0; row < op.rows; ++row) {
                  const double x = op.in > 0 ? sum_of_squares(op.x.at(r) + row * op.in, op.in) : 0;
                  const double dy = sum_of_squares(op.dy.at(r) + row * op.out, op.out);
                  op.per_sample_sq_norm.at(r)[row] +=
                      x > std::numeric_limits<float>::max() ? INFINITY : static_cast<float>((x + op.bias) * dy);
                }
              }});
}

void enqueue(Stream& stream, const ops::ClippedSum& op) {
  const int64_t rows = op.in + op.bias, each = 1 + 8192 / std::max<int64_t>(1, op.out);
  stream.add({1, (rows + each - 1) / each, true, [op, rows, each](int64_t, int64_t chunk) {
                std::vector<double> factors;
                for (int64_t s = 0; s < op.samples; ++s) factors.push_back(formulas::clip_factor(op, s));
                for (int64_t row = chunk * each; row < std::min(rows, (chunk + 1) * each); ++row)
                  for (int64_t s = 0; s < op.samples; ++s) {
                    if (factors[s] == 0) continue;
                    const double weight = row < op.in ? factors[s] * op.x.at(s)[row] : factors[s];
                    const float* __restrict dy = op.dy.at(s);
                    double* __restrict sum = op.sum + row * op.out;
                    for (int64_t i = 0; i < op.out; ++i) sum[i] += weight * dy[i];
                  }
              }});
}

void enqueue(Stream& stream, const ops::NoisyMean& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                const double per_step = 1 / op.step;
                for (int64_t i = 0; i < op.count; ++i) formulas::noisy_mean(op, per_step, r, i);
              }});
}

}  // namespace agon::cpu
