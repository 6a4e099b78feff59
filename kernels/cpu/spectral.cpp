// Spectral normalization: the largest singular value of a matrix by power iteration, and the gradient through it.
#include <cmath>

#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

/// <a, b>: short stretches in float, side by side, their sums in double.
double product_of(const float* a, const float* b, int64_t count) {
  constexpr int64_t kLanes = 16, kStretch = 1024;
  double total = 0;
  for (int64_t begin = 0; begin < count; begin += kStretch) {
    const int64_t end = std::min(count, begin + kStretch), whole = begin + (end - begin) / kLanes * kLanes;
    float lanes[kLanes] = {};
    for (int64_t i = begin; i < whole; i += kLanes)
      for (int64_t lane = 0; lane < kLanes; ++lane) lanes[lane] = std::fma(a[i + lane], b[i + lane], lanes[lane]);
    for (const float lane : lanes) total += lane;
    for (int64_t i = whole; i < end; ++i) total += double{a[i]} * b[i];
  }
  return total;
}

}  // namespace

void enqueue(Stream& stream, const ops::SingularVector& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                const float* x = op.x.at(r);
                float* vector = op.vector.at(r);
                if (op.updates) {
                  const auto norm = static_cast<float>(std::sqrt(product_of(x, x, op.count)));
                  for (int64_t i = 0; i < op.count; ++i) vector[i] = x[i] / std::max(norm, 1e-12f);
                }
                if (op.value) *op.value.at(r) = static_cast<float>(product_of(x, vector, op.count));
              }});
}

void enqueue(Stream& stream, const ops::Divide& op) {
  each_element(stream, op.replicas, op.count, false, [op](int64_t r, int64_t begin, int64_t end) {
    const float *x = op.x.at(r), divisor = *op.divisor.at(r), factor = divisor == 0.f ? 1.f : 1.f / divisor;
    float* y = op.y.at(r);
    for (int64_t i = begin; i < end; ++i) y[i] = x[i] * factor;
  });
}

void enqueue(Stream& stream, const ops::SpectralGrad& op) {
  stream.add({op.replicas, 1, false, [op](int64_t r, int64_t) {
                const float *u = op.u.at(r), *v = op.v.at(r), factor = 1.f / *op.sigma.at(r);
                float* g = op.g.at(r);
                const auto along = static_cast<float>(product_of(g, op.y.at(r), op.rows * op.cols));
                for (int64_t i = 0; i < op.rows; ++i)
                  for (int64_t j = 0; j < op.cols; ++j) {
                    float& element = g[i * op.cols + j];
                    element = factor * std::fma(-along * v[i], u[j], element);
                  }
              }});
}

}  // namespace agon::cpu
