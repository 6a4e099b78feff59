// The softmax and its gradient, one warp per row.
#include "kernels/common/formulas.h"
#include "kernels/cuda/warp.cuh"

namespace agon::cuda {
namespace {

/// Computes the softmax of one row with one warp.
struct Softmax {
  ops::Softmax op;
  __device__ void operator()(int64_t r, int64_t row) const {
    const float* x = op.x.at(r) + row * op.cols;
    float* y = op.y.at(r) + row * op.cols;
    // Subtracting the row's maximum prevents overflow. Each lane finds its own maximum, and shuffles combine them.
    float largest = -std::numeric_limits<float>::infinity();
    for (int64_t i = threadIdx.x; i < op.cols; i += kWarp) largest = formulas::larger(largest, x[i]);
    for (int mask = kWarp / 2; mask > 0; mask /= 2)
      largest = formulas::larger(largest, __shfl_xor_sync(0xffffffffu, largest, mask));
    const auto power = [&](int64_t i) { return formulas::exp(op.scale * (x[i] - largest)); };
    const float inverse = 1.f / warp_sum(op.cols, power);
    for (int64_t i = threadIdx.x; i < op.cols; i += kWarp) y[i] = power(i) * inverse;
  }
};

struct SoftmaxGrad {
  ops::SoftmaxGrad op;
  __device__ void operator()(int64_t r, int64_t row) const {
    const float *y = op.y.at(r) + row * op.cols, *dy = op.dy.at(r) + row * op.cols;
    float* dx = op.dx.at(r) + row * op.cols;
    const float dot = warp_sum(op.cols, [=](int64_t i) { return y[i] * dy[i]; });
    for (int64_t i = threadIdx.x; i < op.cols; i += kWarp) dx[i] = op.scale * y[i] * (dy[i] - dot);
  }
};

}  // namespace

void launch(Context& context, const ops::Softmax& op) { launch_each_row(context, op.replicas, op.rows, Softmax{op}); }

void launch(Context& context, const ops::SoftmaxGrad& op) {
  launch_each_row(context, op.replicas, op.rows, SoftmaxGrad{op});
}

}  // namespace agon::cuda
