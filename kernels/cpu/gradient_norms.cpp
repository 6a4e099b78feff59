// Squared norms of per-sample gradients, for DP-SGD.
#include "kernels/cpu/operations.h"

#include <cmath>
#include <limits>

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

}  // namespace agon::cpu
