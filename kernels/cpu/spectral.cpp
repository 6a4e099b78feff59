// Spectral normalization: power iteration for the largest singular value, and the gradient through it.
#include <cmath>

#include "kernels/common/composite.h"
#include "kernels/cpu/operations.h"

namespace agon::cpu {
namespace {

/// Returns <a, b>. Short runs are summed in float lanes and their sums in double.
double dot(const float* a, const float* b, int64_t count) {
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

void normalize(const float* x, float* y, int64_t count) {
  const auto norm = static_cast<float>(std::sqrt(dot(x, x, count)));
  for (int64_t i = 0; i < count; ++i) y[i] = x[i] / std::max(norm, 1e-12f);
}

}  // namespace

void enqueue(Stream& stream, const ops::SpectralNorm& op) {
  // Power iteration: u <- w^T v / |w^T v|, then v <- w u / |w u|. The GEMMs leave their products in the workspace.
  if (op.updates) {
    enqueue(stream, power_iteration_product(op, /*transposed=*/true));
    stream.add({op.replicas, 1, /*cross_replica=*/false,
                [op](int64_t r, int64_t) { normalize(op.workspace.at(r), op.u.at(r), op.cols); }});
  }
  enqueue(stream, power_iteration_product(op, /*transposed=*/false));
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                if (op.updates) normalize(op.workspace.at(r), op.v.at(r), op.rows);
                const auto sigma = static_cast<float>(dot(op.workspace.at(r), op.v.at(r), op.rows));  // v^T w u
                *op.sigma.at(r) = sigma;
                const float* const w = op.w.at(r);
                const float factor = sigma == 0.f ? 1.f : 1.f / sigma;
                float* const y = op.y.at(r);
                for (int64_t i = 0, count = op.rows * op.cols; i < count; ++i) y[i] = w[i] * factor;
              }});
}

void enqueue(Stream& stream, const ops::SpectralGrad& op) {
  stream.add({op.replicas, 1, /*cross_replica=*/false, [op](int64_t r, int64_t) {
                const float *u = op.u.at(r), *v = op.v.at(r), factor = 1.f / *op.sigma.at(r);
                float* g = op.g.at(r);
                const auto g_dot_y = static_cast<float>(dot(g, op.y.at(r), op.rows * op.cols));
                for (int64_t i = 0; i < op.rows; ++i)
                  for (int64_t j = 0; j < op.cols; ++j) {
                    float& element = g[i * op.cols + j];
                    element = factor * std::fma(-g_dot_y * v[i], u[j], element);
                  }
              }});
}

}  // namespace agon::cpu
