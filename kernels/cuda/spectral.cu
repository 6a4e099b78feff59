// Spectral normalization: power iteration for the largest singular value, and the gradient through it.
#include "kernels/cuda/block_sum.cuh"
#include "kernels/cuda/rows.cuh"

namespace agon::cuda {
namespace {

__global__ void __launch_bounds__(kThreads) singular_vector(ops::SingularVector op) {
  for (int64_t r = blockIdx.x; r < op.replicas; r += gridDim.x) {
    const float* x = op.x.at(r);
    float* vector = op.vector.at(r);
    if (op.updates) {
      const float norm = std::sqrt(block_dot(x, x, op.count));
      for (int64_t i = threadIdx.x; i < op.count; i += blockDim.x) vector[i] = x[i] / (norm > 1e-12f ? norm : 1e-12f);
      __syncthreads();
    }
    if (!op.value) continue;
    const float value = block_dot(x, vector, op.count);
    if (threadIdx.x == 0) *op.value.at(r) = value;
  }
}

struct Divide {
  ops::Divide op;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const {
    const float divisor = *op.divisor.at(r);
    op.y.at(r)[i] = op.x.at(r)[i] * (divisor == 0.f ? 1.f : 1.f / divisor);
  }
};

/// Computes dot [R] = <g, y>.
struct Dot {
  static constexpr int kSums = 1;
  ops::SpectralGrad op;
  float* dot;

  __device__ void sum(const RowChunk& chunk, float* sums) const {
    chunk.sum<kSums>(sums, [&](int64_t i) { sums[0] = std::fma(op.g.at(chunk.r)[i], op.y.at(chunk.r)[i], sums[0]); });
  }
  __device__ void finish(int64_t r, int64_t, const RowTotals<kSums>& totals) const { dot[r] = totals.of(0, 0); }
};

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

void launch(Context& context, const ops::SingularVector& op) {
  if (op.replicas > 0) launch_kernel(context, singular_vector, dim3(grid_rows(op.replicas)), dim3(kThreads), op);
}

void launch(Context& context, const ops::Divide& op) { launch_each_index(context, op.replicas, op.count, Divide{op}); }

void launch(Context& context, const ops::SpectralGrad& op) {
  const RowShape shape{op.replicas, 1, op.rows * op.cols, 1};
  const int64_t partial = partial_row_sums<Dot>(shape);
  float* dot = context.scratch_of<float>(partial + op.replicas) + partial;
  sum_rows(context, shape, Dot{op, dot});
  launch_each_index(context, op.replicas, op.rows * op.cols, ProjectGradient{op, Divisor(op.cols), dot});
}

}  // namespace agon::cuda
