// Squared norms of per-sample gradients for DP-SGD, one block per sample.
#include <cmath>
#include <limits>

#include "kernels/cuda/launch.cuh"

namespace agon::cuda {
namespace {

/// Returns the sum of squares of `count` values, computed by the whole block.
__device__ double sum_of_squares(const float* x, int64_t count) {
  __shared__ double shared[kThreads];
  double sum = 0;
  for (int64_t i = threadIdx.x; i < count; i += kThreads) sum += static_cast<double>(x[i]) * static_cast<double>(x[i]);
  __syncthreads();  // the previous sum has been read
  shared[threadIdx.x] = sum;
  for (unsigned half = kThreads / 2; half > 0; half /= 2) {
    __syncthreads();
    if (threadIdx.x < half) shared[threadIdx.x] += shared[threadIdx.x + half];
  }
  __syncthreads();
  return shared[0];
}

__global__ void __launch_bounds__(kThreads) gradient_norms(ops::GradientNorms op) {
  const int64_t row = blockIdx.x;
  for (int64_t r = blockIdx.y; r < op.replicas; r += gridDim.y) {
    const double x = op.in > 0 ? sum_of_squares(op.x.at(r) + row * op.in, op.in) : 0;
    const double dy = sum_of_squares(op.dy.at(r) + row * op.out, op.out);
    if (threadIdx.x == 0)
      op.per_sample_sq_norm.at(r)[row] +=
          x > std::numeric_limits<float>::max() ? INFINITY : static_cast<float>((x + (op.bias ? 1 : 0)) * dy);
  }
}

}  // namespace

void launch(Context& context, const ops::GradientNorms& op) {
  if (op.replicas == 0 || op.rows == 0) return;
  launch_kernel(context, gradient_norms, dim3(static_cast<unsigned>(op.rows), grid_rows(op.replicas)), dim3(kThreads),
                op);
}

}  // namespace agon::cuda
