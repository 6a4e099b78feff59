// DP-SGD: the norms of per-sample gradients, their clipped sum, and its noise.
#include "kernels/common/dp_sgd.h"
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

/// Uses one block per sample.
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

constexpr unsigned kColumns = 32, kLanes = kThreads / kColumns;

/// Computes kColumns elements of the sum per block. Each is split over kLanes threads, which take samples in turn.
__global__ void __launch_bounds__(kThreads) clipped_sum(ops::ClippedSum op, Divisor out, int64_t count) {
  __shared__ double factors[kThreads];
  __shared__ double parts[kLanes][kColumns];
  const int64_t element = int64_t{blockIdx.x} * kColumns + threadIdx.x;
  auto row = static_cast<uint32_t>(element);
  const uint32_t col = out.divmod(row), self = threadIdx.y * kColumns + threadIdx.x;
  double sum = 0;
  for (int64_t first = 0; first < op.samples; first += kThreads) {
    __syncthreads();  // the previous factors have been read
    factors[self] = first + self < op.samples ? formulas::clip_factor(op, first + self) : 0;
    __syncthreads();
    for (uint32_t s = threadIdx.y; s < kThreads && first + s < op.samples && element < count; s += kLanes)
      if (factors[s] != 0) sum += factors[s] * (row < op.in ? op.x.at(first + s)[row] : 1.f) * op.dy.at(first + s)[col];
  }
  parts[threadIdx.y][threadIdx.x] = sum;
  __syncthreads();
  if (threadIdx.y > 0 || element >= count) return;
  for (unsigned lane = 1; lane < kLanes; ++lane) sum += parts[lane][threadIdx.x];
  op.sum[element] += sum;
}

struct NoisyMean {
  ops::NoisyMean op;
  double per_step;
  AGON_DEVICE_INLINE void operator()(int64_t r, uint32_t i) const { formulas::noisy_mean(op, per_step, r, i); }
};

}  // namespace

void launch(Context& context, const ops::ClippedSum& op) {
  const int64_t count = (op.in + op.bias) * op.out;
  if (count == 0 || op.samples == 0) return;
  check_count(count);
  launch_kernel(context, clipped_sum, dim3(static_cast<unsigned>(ceil_div(count, kColumns))), dim3(kColumns, kLanes),
                op, Divisor(op.out), count);
}

void launch(Context& context, const ops::NoisyMean& op) {
  launch_each_index(context, op.replicas, op.count, NoisyMean{op, 1 / op.step});
}

void launch(Context& context, const ops::GradientNorms& op) {
  if (op.replicas == 0 || op.rows == 0) return;
  launch_kernel(context, gradient_norms, dim3(static_cast<unsigned>(op.rows), grid_rows(op.replicas)), dim3(kThreads),
                op);
}

}  // namespace agon::cuda
