// Spectral normalization: power iteration for the largest singular value, and the gradient through it.
#include "kernels/common/composite.h"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

/// Selects the steps that the kernel spectral_norm performs, as a bit mask:
///   kProducts  computes w^T v and w u in the kernel; without it, a GEMM has written the product to the workspace
///   kUpdateU   u <- w^T v / |w^T v|
///   kSigma     v <- w u / |w u| if op.updates, and sigma = v^T w u
///   kDivide    y = w / sigma
enum Steps : unsigned { kProducts = 1, kUpdateU = 2, kSigma = 4, kDivide = 8 };

AGON_DEVICE_INLINE float normalized(const ops::SpectralNorm& op, int64_t r, int64_t i) {
  const float sigma = *op.sigma.at(r);
  return op.w.at(r)[i] * (sigma == 0.f ? 1.f : 1.f / sigma);
}

/// Runs the selected `steps` of spectral normalization (see Steps), with one 2-D block per replica.
__global__ void __launch_bounds__(kThreads) spectral_norm(ops::SpectralNorm op, unsigned steps) {
  __shared__ float result;
  const int64_t thread = threadIdx.y * blockDim.x + threadIdx.x;
  for (int64_t r = blockIdx.x; r < op.replicas; r += gridDim.x) {
    const float* const w = op.w.at(r);
    float *const u = op.u.at(r), *const v = op.v.at(r), *const product = op.workspace.at(r);
    const auto store_product = [=](int64_t i, float sum) { product[i] = sum; };
    // Returns the dot product of `vector` and `product` to all threads.
    const auto dot_with_product = [&](const float* vector, int64_t count) {
      block_column_sums(
          count, 1, [=](int64_t i, int64_t) { return product[i] * vector[i]; },
          [&](int64_t, float sum) { result = sum; });
      return result;
    };
    // Sets `vector` to product / |product|.
    const auto normalize_into = [&](float* vector, int64_t count) {
      const float norm = std::sqrt(dot_with_product(product, count));
      for (int64_t i = thread; i < count; i += kThreads) vector[i] = product[i] / (norm > 1e-12f ? norm : 1e-12f);
      __syncthreads();
    };
    if (steps & kUpdateU) {
      if (steps & kProducts)
        block_column_sums(
            op.rows, op.cols, [&](int64_t i, int64_t j) { return v[i] * w[i * op.cols + j]; }, store_product);
      normalize_into(u, op.cols);
    }
    if (steps & kSigma) {
      if (steps & kProducts)
        block_column_sums(
            op.cols, op.rows, [&](int64_t j, int64_t i) { return u[j] * w[i * op.cols + j]; }, store_product);
      if (op.updates) normalize_into(v, op.rows);
      if (const float sigma = dot_with_product(v, op.rows); thread == 0) *op.sigma.at(r) = sigma;
      __syncthreads();
    }
    if (steps & kDivide)
      for (int64_t i = thread; i < op.rows * op.cols; i += kThreads) op.y.at(r)[i] = normalized(op, r, i);
  }
}

struct Divide {
  ops::SpectralNorm op;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const { op.y.at(r)[i] = normalized(op, r, i); }
};

/// Computes dot [R] = <g, y>.
struct Dot {
  static constexpr int kSums = 1;
  ops::SpectralGrad op;
  float* dot;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    chunk.sum<kSums>(sums, [&](int64_t i) { sums[0] = std::fma(op.g.at(chunk.r)[i], op.y.at(chunk.r)[i], sums[0]); });
  }
  __device__ void finish(int64_t r, int64_t, const RowTotals& totals) const { dot[r] = totals.of(0, 0); }
};

/// Computes one element of g <- (g - <g, y> v u^T) / sigma.
struct ProjectGradient {
  ops::SpectralGrad op;
  Divisor cols;
  const float* dot;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const {
    const float factor = 1.f / *op.sigma.at(r), part = dot[r];
    float& g = op.g.at(r)[i];
    g = factor * std::fma(-part * op.v.at(r)[cols.quotient(i)], op.u.at(r)[cols.remainder(i)], g);
  }
};

}  // namespace

void launch(Context& context, const ops::SpectralNorm& op) {
  constexpr int64_t kMaxInOneBlock = 1 << 16;  // weights
  if (op.replicas == 0) return;
  const auto run = [&](unsigned steps) {
    launch_kernel(context, spectral_norm, dim3(grid_rows(op.replicas)), dim3(32, kThreads / 32), op, steps);
  };
  // A small matrix takes one launch. For a large one, GEMMs compute the products, and many blocks share the division.
  if (op.rows * op.cols <= kMaxInOneBlock) return run(kProducts | (op.updates ? kUpdateU : 0u) | kSigma | kDivide);
  if (op.updates) {
    launch(context, power_iteration_product(op, /*transposed=*/true));
    run(kUpdateU);
  }
  launch(context, power_iteration_product(op, /*transposed=*/false));
  run(kSigma);
  launch_each_index(context, op.replicas, op.rows * op.cols, Divide{op});
}

void launch(Context& context, const ops::SpectralGrad& op) {
  const RowShape shape{op.replicas, 1, op.rows * op.cols, 1};
  const int64_t partial = partial_row_sums<Dot>(shape);
  float* dot = context.scratch_of<float>(partial + op.replicas) + partial;
  sum_rows(context, shape, Dot{op, dot});
  launch_each_index(context, op.replicas, op.rows * op.cols, ProjectGradient{op, Divisor(op.cols), dot});
}

}  // namespace agon::cuda
